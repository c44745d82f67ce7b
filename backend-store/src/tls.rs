//! TLS configuration for the Redis and S3 backends.

use election_core::backend::{ErrorExt, Secrets, crypto_provider};
use election_core::{Error, Result};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// Returns a TLS client configuration. Without a `ca`, the client trusts the system's CAs, as hosted stores
/// require.
pub(crate) fn client(secrets: &Secrets) -> Result<ClientConfig> {
    crypto_provider()?;
    if let Some(ca) = &secrets.ca {
        return secrets.tls_client_with(ca.roots()?);
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        let why = "this system has no certificate authorities: install `ca-certificates`, or set `ca=FILE`";
        return Err(Error::invalid_config(why));
    }
    secrets.tls_client_with(roots)
}
