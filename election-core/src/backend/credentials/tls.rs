//! Selects the rustls crypto provider, and parses certificates and keys.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use super::{Secret, Secrets};
use crate::error::{Error, ErrorExt, Result};

/// The providers that the application has enabled through Cargo features. ring has priority, as in sqlx and
/// tonic.
#[allow(deprecated)] // rustls discourages ring: see SECURITY.md.
const NAMED: &[fn() -> CryptoProvider] = &[
    #[cfg(feature = "tls-ring")]
    rustls::crypto::ring::default_provider,
    #[cfg(feature = "tls-aws-lc-rs")]
    rustls::crypto::aws_lc_rs::default_provider,
];

/// Returns the process's default provider if one is installed, and otherwise the provider that a Cargo
/// feature enables. Never installs a provider.
///
/// Pass the provider to every rustls builder. A builder without an explicit provider installs a process-wide
/// default, or panics if two providers are compiled in.
///
/// # Errors
/// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if no provider is installed or enabled. The message
/// names the features.
pub fn crypto_provider() -> Result<Arc<CryptoProvider>> {
    let named = || NAMED.first().map(|provider| Arc::new(provider()));
    CryptoProvider::get_default().cloned().or_else(named).ok_or_else(|| {
        Error::invalid_config(
            "TLS needs the feature \"tls-ring\" or \"tls-aws-lc-rs\" of the crate `election`: enable the provider that your \
             program already uses for rustls (either, if it uses none), or install a `CryptoProvider` before connecting",
        )
    })
}

impl Secret {
    /// Parses a chain or a bundle of certificates.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) unless it is PEM with at least one certificate.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>> {
        match CertificateDer::pem_slice_iter(self.bytes()).collect::<Result<Vec<_>, _>>() {
            Ok(found) if !found.is_empty() => Ok(found),
            // Omit the parser's message: it may quote the contents, which could be a private key by mistake.
            _ => Err(self.invalid("it holds no certificate in PEM form")),
        }
    }

    /// Parses CA certificates. Skips those that rustls cannot use, because CA bundles often contain a few.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if none can be used.
    pub fn roots(&self) -> Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.certificates()?);
        if roots.is_empty() { Err(self.invalid("it holds no valid certificate")) } else { Ok(roots) }
    }

    /// Parses a private key.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) unless it is an unencrypted key in PEM form.
    pub fn private_key(&self) -> Result<PrivateKeyDer<'static>> {
        PrivateKeyDer::from_pem_slice(self.bytes())
            .map_err(|_| self.invalid("it is not a private key in PEM form, or is encrypted"))
    }
}

impl Secrets {
    /// Returns the configuration of a TLS client, or `None` if `ca` is not set.
    ///
    /// Call this even if the client library parses PEM itself, because few libraries report what is wrong
    /// with a file.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig), naming the setting that cannot be used, or the key if it does not
    /// belong to the certificate. Also as [`crypto_provider`].
    pub fn tls_client(&self) -> Result<Option<ClientConfig>> {
        self.ca.as_ref().map(|ca| self.tls_client_with(ca.roots()?)).transpose()
    }

    /// Like [`tls_client`](Self::tls_client), but trusts `roots`.
    ///
    /// # Errors
    /// As [`tls_client`](Self::tls_client).
    pub fn tls_client_with(&self, roots: RootCertStore) -> Result<ClientConfig> {
        let builder = ClientConfig::builder_with_provider(crypto_provider()?)
            .with_safe_default_protocol_versions()
            .map_err(|why| Error::invalid_config(why.to_string()))?
            .with_root_certificates(roots);
        let Some((cert, key)) = &self.identity else { return Ok(builder.with_no_client_auth()) };
        let config = builder.with_client_auth_cert(cert.certificates()?, key.private_key()?);
        config.map_err(|why| key.invalid(format_args!("the key does not match the certificate: {why}")))
    }
}
