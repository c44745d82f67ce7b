//! TLS for the stores that have a URL.

use election_core::backend::{ErrorExt, Secrets, crypto_provider};
use election_core::{Error, Result};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// Returns the configuration of a client. Without a `ca` it trusts the system's authorities, as hosted stores need.
pub(crate) fn client(secrets: &Secrets) -> Result<ClientConfig> {
    crypto_provider()?;
    if let Some(ca) = &secrets.ca {
        return secrets.tls_client_with(ca.roots()?);
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        let why = "this system has no certificate authorities: install ca-certificates, or give ca=FILE";
        return Err(Error::invalid_config(why));
    }
    secrets.tls_client_with(roots)
}
