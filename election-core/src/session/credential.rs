//! [`Credential`], the source of a password, token, certificate or key, and [`TlsOptions`].

use std::error::Error as StdError;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use secrecy::SecretSlice;

use crate::error::{Error, ErrorExt, Result};

type Fetched = Result<Vec<u8>, Box<dyn StdError + Send + Sync>>;

/// A password, a token, or a certificate or key in PEM form: in a file, in memory, or from a callback.
///
/// A credential is read again for each new connection, so it can be rotated while the process runs. Open
/// connections keep the old value. If a file becomes unusable, for example because it is only partly written,
/// the library logs an error and keeps using the last valid contents. `Debug` never shows the contents.
///
/// ```
/// use election_core::Credential;
/// # async fn ask_the_vault() -> std::io::Result<String> { Ok("secret".into()) }
///
/// let mounted = Credential::file("/run/secrets/password");
/// let fixed = Credential::new("secret");
/// let issued = Credential::callback(|| ask_the_vault());
/// ```
#[derive(Clone)]
pub struct Credential(pub(crate) Source);

#[derive(Clone)]
pub(crate) enum Source {
    Memory(SecretSlice<u8>),
    File(PathBuf),
    Callback(Arc<dyn Fn() -> BoxFuture<'static, Fetched> + Send + Sync>),
}

impl Credential {
    /// Creates a credential that never changes.
    #[must_use]
    pub fn new(contents: impl Into<Vec<u8>>) -> Self {
        Self(Source::Memory(contents.into().into()))
    }

    /// Creates a credential that is read from a file. A line break at the end of a password is ignored.
    #[must_use]
    pub fn file(path: impl Into<PathBuf>) -> Self {
        Self(Source::File(path.into()))
    }

    /// Creates a credential that is obtained by calling `fetch`. The callback runs within the library's tokio
    /// runtime, on a thread where it may block.
    ///
    /// The callback may be called several times a second, and a renewal may be waiting for it, so cache
    /// anything that is slow to get. If the callback fails or takes more than 30 s, the connection attempt
    /// fails with [`Unavailable`](crate::ErrorKind::Unavailable). The callback's error is logged, so the
    /// error must not contain the secret.
    #[must_use]
    pub fn callback<F, T, E>(fetch: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: Into<Vec<u8>>,
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        let fetch =
            move || Box::pin(fetch()).map(|fetched| fetched.map(Into::into).map_err(Into::into)).boxed();
        Self(Source::Callback(Arc::new(fetch)))
    }
}

/// Displays where the credential comes from: the path of its file, `in memory` or `from a callback`.
impl fmt::Display for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Source::Memory(_) => f.write_str("in memory"),
            Source::File(path) => path.display().fmt(f),
            Source::Callback(_) => f.write_str("from a callback"),
        }
    }
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credential({self})")
    }
}

/// The certificates for TLS, in the field `tls` of a backend's `Config`. In a URL they are files: `ca=FILE`, and for
/// mutual TLS `cert=FILE&key=FILE`.
///
/// ```
/// use election_core::{Credential, TlsOptions};
///
/// let tls = TlsOptions::new(Credential::file("ca.pem"))
///     .with_identity(Credential::file("client.pem"), Credential::file("client.key"));
/// ```
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct TlsOptions {
    /// The CA certificates against which the servers are verified. The system's roots are not used, because any public
    /// CA could then issue a certificate for the cluster.
    pub ca: Option<Credential>,
    /// This process's certificate, followed by any intermediates.
    pub cert: Option<Credential>,
    /// The private key of `cert`.
    pub key: Option<Credential>,
}

impl TlsOptions {
    /// Verifies the servers against `ca`, without presenting a client certificate.
    #[must_use]
    pub fn new(ca: Credential) -> Self {
        Self { ca: Some(ca), cert: None, key: None }
    }

    /// Presents this client certificate to the servers, for mutual TLS.
    #[must_use]
    pub fn with_identity(self, cert: Credential, key: Credential) -> Self {
        Self { cert: Some(cert), key: Some(key), ..self }
    }
}

/// Validation of [`TlsOptions`], for backend implementations.
pub trait TlsOptionsExt: Sized {
    /// Checks that `ca` is set, and that `cert` and `key` are either both set or both unset. Reads no files.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig), naming what is missing.
    fn validate(&self) -> Result<()>;

    /// Like [`validate`](Self::validate), but does not require `ca`. For backends that have another source of
    /// CAs.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if only one of `cert` and `key` is set.
    fn validate_identity(&self) -> Result<()>;
}

impl TlsOptionsExt for TlsOptions {
    fn validate(&self) -> Result<()> {
        self.validate_identity()?;
        let why = "ca is missing: TLS requires `ca=FILE`, the PEM file of the CA that signed the servers' certificates";
        self.ca.as_ref().map(drop).ok_or_else(|| Error::invalid_config(why))
    }

    fn validate_identity(&self) -> Result<()> {
        let missing = match (&self.cert, &self.key) {
            (Some(_), None) => "key",
            (None, Some(_)) => "cert",
            _ => return Ok(()),
        };
        Err(Error::invalid_config(format!("{missing} is missing: set both `cert` and `key`, or neither")))
    }
}
