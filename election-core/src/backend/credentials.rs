//! [`Credentials`]: reads a backend's password and certificates for each new connection.

#[cfg(test)]
mod tests;
#[cfg(feature = "tls")]
mod tls;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use secrecy::{ExposeSecret, SecretSlice};
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, timeout, timeout_at};

use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::session::credential::{Credential, Source, TlsOptions, TlsOptionsExt};
use crate::util::log_throttle::should_log;
use crate::util::mutex::Mutex;
#[cfg(feature = "tls")]
pub use tls::crypto_provider;

/// The timeout for reading the credentials. After it, the read is abandoned and the next call starts a new
/// one.
const READ_LIMIT: Duration = Duration::from_secs(30);

/// A backend's password and certificates, and a `T` built from them, such as the options of a client library.
pub struct Credentials<T> {
    reader: Arc<Reader<T>>,
    /// The read in progress. It outlives a connection attempt that times out, so that the next attempt can
    /// use the result of a slow callback.
    reading: tokio::sync::Mutex<Option<Reading<T>>>,
}

/// A read in progress, and its deadline.
type Reading<T> = (JoinHandle<Result<Arc<T>>>, Instant);

type Build<T> = Box<dyn Fn(&Secrets) -> Result<T> + Send + Sync>;

struct Reader<T> {
    password: Option<Credential>,
    tls: TlsOptions,
    build: Build<T>,
    /// The last contents that were valid, and what was built from them.
    last: Mutex<Option<(Secrets, Arc<T>)>>,
}

/// A snapshot of the contents of all credentials.
#[derive(Debug, PartialEq)]
#[non_exhaustive]
pub struct Secrets {
    /// The password or token, without a file's final line break.
    pub password: Option<Secret>,
    /// [`TlsOptions::ca`].
    pub ca: Option<Secret>,
    /// [`TlsOptions::cert`] and [`TlsOptions::key`].
    pub identity: Option<(Secret, Secret)>,
}

/// The contents of one [`Credential`].
#[derive(Debug)]
pub struct Secret {
    /// The setting and its source, as in `ca is /etc/ca.pem`.
    origin: String,
    contents: SecretSlice<u8>,
}

impl<T: Send + Sync + 'static> Credentials<T> {
    /// Creates the credentials without reading them.
    ///
    /// `build` is called whenever the contents have changed, on a thread that may block. It should fail if
    /// the contents cannot be used.
    pub fn new(
        password: Option<&Credential>,
        tls: Option<&TlsOptions>,
        build: impl Fn(&Secrets) -> Result<T> + Send + Sync + 'static,
    ) -> Self {
        let reader = Reader {
            password: password.cloned(),
            tls: tls.cloned().unwrap_or_default(),
            build: Box::new(build),
            last: Mutex::default(),
        };
        Self { reader: Arc::new(reader), reading: tokio::sync::Mutex::default() }
    }

    /// Reads the credentials. Call this for each new connection, within the timeout of the connection
    /// attempt. Returns the same `Arc` as before if the contents are unchanged, or have become invalid.
    ///
    /// # Errors
    /// [`InvalidConfig`](ErrorKind::InvalidConfig) if the contents have never been valid. [`Unavailable`](ErrorKind::Unavailable)
    /// if a callback fails, or takes 30 s.
    ///
    /// # Cancel safety
    /// Cancel safe: the next call takes over a read that has begun.
    pub async fn load(&self) -> Result<Arc<T>> {
        if self.reader.sources().all(|source| matches!(source, Source::Memory(_))) {
            return self.reader.load();
        }
        let mut reading = self.reading.lock().await;
        reading.take_if(|(_, until)| Instant::now() >= *until);
        let reader = self.reader.clone();
        let start = || (spawn_blocking(move || reader.load()), Instant::now() + READ_LIMIT);
        let (read, until) = reading.get_or_insert_with(start);
        let loaded = timeout_at(*until, read).await;
        *reading = None;
        let loaded = loaded
            .map_err(|_| unavailable(format!("could not read the credentials within {READ_LIMIT:?}")))?;
        loaded.map_err(|_| unavailable("a credential's callback panicked"))?
    }

    /// Like [`load`](Self::load), but meant for startup, so that an unusable file is reported immediately.
    /// Callbacks are not called until the first connection, because the service behind them may start later.
    ///
    /// # Errors
    /// [`InvalidConfig`](ErrorKind::InvalidConfig), naming the setting and its file.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub async fn check(&self) -> Result<()> {
        if self.reader.sources().any(|source| matches!(source, Source::Callback(_))) {
            return self.reader.tls.validate_identity();
        }
        self.load().await.map(drop)
    }
}

impl<T> fmt::Debug for Credentials<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Reader { password, tls, .. } = &*self.reader;
        f.debug_struct("Credentials").field("password", password).field("tls", tls).finish()
    }
}

impl<T> Reader<T> {
    fn sources(&self) -> impl Iterator<Item = &Source> {
        let TlsOptions { ca, cert, key } = &self.tls;
        [&self.password, ca, cert, key].into_iter().flatten().map(|credential| &credential.0)
    }

    /// Reads the credentials, and rebuilds the `T` if they have changed. Blocks, unless all are in memory.
    fn load(&self) -> Result<Arc<T>> {
        let read = self.read();
        let mut last = self.last.lock();
        let loaded = read.and_then(|secrets| match &*last {
            Some((known, built)) if *known == secrets => Ok(built.clone()),
            _ => {
                let built = Arc::new((self.build)(&secrets)?);
                if last.replace((secrets, built.clone())).is_some() {
                    tracing::info!("new credentials are in use");
                }
                Ok(built)
            }
        });
        match (loaded, &*last) {
            // Fall back on the last valid credentials, except after a failed callback (a retryable error).
            // The callback's previous token may have expired. The service would reject that token, which
            // would turn a retryable error into a non-retryable one.
            (Err(error), Some((_, built))) if !error.is_retryable() => {
                if should_log(&error.reason()) {
                    tracing::error!(
                        why = error.reason(),
                        "the new credentials are invalid: continuing with the previous ones"
                    );
                }
                Ok(built.clone())
            }
            (loaded, _) => loaded,
        }
    }

    fn read(&self) -> Result<Secrets> {
        self.tls.validate_identity()?;
        let read = |name, credential: &Option<Credential>| {
            credential.as_ref().map(|credential| Secret::read(name, credential)).transpose()
        };
        let password = read(PASSWORD, &self.password)?;
        let identity = read("cert", &self.tls.cert)?.zip(read("key", &self.tls.key)?);
        Ok(Secrets { password, ca: read("ca", &self.tls.ca)?, identity })
    }
}

const PASSWORD: &str = "the password or token";

impl Secret {
    fn read(name: &str, credential: &Credential) -> Result<Self> {
        let origin = match credential.0 {
            Source::File(_) if name == PASSWORD => format!("{name} is in {credential}"),
            _ => format!("{name} is {credential}"),
        };
        let contents = match &credential.0 {
            Source::Memory(contents) => contents.clone(),
            Source::File(path) => {
                let invalid = |why: String| Error::invalid_config(format!("{origin}: {why}"));
                let mut contents =
                    std::fs::read(path).map_err(|why| invalid(format!("cannot be read: {why}")))?;
                while name == PASSWORD && contents.pop_if(|last| matches!(last, b'\n' | b'\r')).is_some() {}
                // A file is briefly empty while it is being rewritten in place.
                if contents.is_empty() {
                    return Err(invalid("the file is empty".into()));
                }
                contents.into()
            }
            Source::Callback(fetch) => {
                // The timeout frees this thread if the callback's future never completes.
                let fetched = Handle::current().block_on(async { timeout(READ_LIMIT, fetch()).await? });
                fetched.map_err(|why| unavailable(format!("{origin}, which failed")).with_source(why))?.into()
            }
        };
        Ok(Self { origin, contents })
    }

    /// Returns the contents.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.contents.expose_secret()
    }

    /// Returns the contents as text.
    ///
    /// # Errors
    /// [`InvalidConfig`](ErrorKind::InvalidConfig) if they are not UTF-8.
    pub fn text(&self) -> Result<&str> {
        str::from_utf8(self.bytes()).map_err(|_| self.invalid("it is not UTF-8"))
    }

    /// Returns the error for contents that cannot be used. It names the setting and its source.
    #[must_use]
    pub fn invalid(&self, why: impl fmt::Display) -> Error {
        Error::invalid_config(format!("{}: {why}", self.origin))
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        self.bytes() == other.bytes()
    }
}

fn unavailable(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unavailable, Operation::Connect).with_message(message)
}
