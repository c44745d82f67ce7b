//! The configuration syntax that all backends share: `scheme://user:password@host,host/path?name=value&…`, or
//! the same settings through serde.
//!
//! A backend describes its URLs in a [`Syntax`], and takes its settings from the parsed [`Url`]. This module
//! has its own parser, because standard URL parsers accept only one host. Values are percent-encoded, and `+`
//! is a literal plus sign.

mod address;
mod deserialize;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use crate::error::{Error, ErrorExt, Result};
use crate::session::credential::{Credential, TlsOptions};
use crate::session::file::SessionFile;
use crate::session::options::SessionOptions;
pub use crate::util::query::{decode, encode, parameters, without};
pub use address::Address;

/// The longest duration that is accepted: 100 years, which any clock can add without overflow.
const MAX_DURATION: Duration = Duration::from_secs(100 * 31_557_600);

/// The URL syntax of one backend.
#[derive(Debug, Clone, Copy)]
pub struct Syntax {
    backend: &'static str,
    schemes: &'static [&'static str],
    tls_scheme: Option<&'static str>,
    default_port: Option<u16>,
    has_login: bool,
    has_sockets: bool,
}

impl Syntax {
    /// Creates the syntax for `backend`, whose URLs begin with one of `schemes`. Error messages suggest the
    /// first.
    #[must_use]
    pub const fn new(backend: &'static str, schemes: &'static [&'static str]) -> Self {
        Self { backend, schemes, tls_scheme: None, default_port: None, has_login: false, has_sockets: false }
    }

    /// Sets a separate scheme for TLS. If a backend has no such scheme, setting any TLS parameter enables
    /// TLS.
    #[must_use]
    pub const fn with_tls_scheme(self, scheme: &'static str) -> Self {
        Self { tls_scheme: Some(scheme), ..self }
    }

    /// Sets the port to use for a server that is written without one.
    #[must_use]
    pub const fn with_default_port(self, port: u16) -> Self {
        Self { default_port: Some(port), ..self }
    }

    /// Parses the text before the last `@` as `user:password`.
    #[must_use]
    pub const fn with_login(self) -> Self {
        Self { has_login: true, ..self }
    }

    /// Treats a host that begins with `/` as the path of a Unix socket.
    #[must_use]
    pub const fn with_sockets(self) -> Self {
        Self { has_sockets: true, ..self }
    }

    /// Parses a URL, lets `read` take the settings from it, and checks that no unknown parameter remains.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig), naming the invalid part. The error never contains
    /// the password.
    pub fn parse<C>(&self, text: &str, read: impl FnOnce(&mut Url<'_>) -> Result<C>) -> Result<C> {
        let parse = || {
            let mut url = self.split(text)?;
            let config = read(&mut url)?;
            url.finish().map(|()| config)
        };
        parse().map_err(|error| error.with_backend(self.backend))
    }

    fn split<'a>(&self, text: &'a str) -> Result<Url<'a>> {
        let known = || self.schemes.iter().chain(&self.tls_scheme);
        let (scheme, rest) =
            text.split_once("://").filter(|(scheme, _)| known().any(|it| it == scheme)).ok_or_else(|| {
                let known: Vec<_> = known().map(|scheme| format!("{scheme}://")).collect();
                Error::invalid_config(format!("the URL does not begin with {}", known.join(" or ")))
            })?;
        let (mut rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut given = Vec::new();
        if self.has_login {
            // An '@' after the '?' probably means that the '?' is part of a password. The start of that
            // password would be mistaken for a host name and logged, so reject the URL. The '@' is allowed in
            // the value of `user` or `password`, and in any value if a login or a path precedes the '?'.
            let is_value = |pair: &str| match pair.split_once('=') {
                Some(("user" | "password", _)) => true,
                Some((name, _)) => !name.contains('@') && rest.contains(['@', '/']),
                None => false,
            };
            if query.split('&').any(|pair| pair.contains('@') && !is_value(pair)) {
                return Err(Error::invalid_config(
                    "the URL has an '@' after the '?': write %3F for a question mark in a password, and %40 for an '@' in a \
                     parameter",
                ));
            }
            // Split at the last '@', to tolerate an unencoded '@' in the password.
            if let Some((login, servers)) = rest.rsplit_once('@') {
                for (name, value) in ["user", "password"].into_iter().zip(login.splitn(2, ':')) {
                    given.push((name, decode(name, value)?));
                }
                rest = servers;
            }
        }
        let (servers, path) = rest.split_once('/').unwrap_or((rest, ""));
        if servers.ends_with(':') && path.starts_with('/') {
            let why = format!("the URL repeats its scheme: write it once, as in {scheme}://host1,host2");
            return Err(Error::invalid_config(why));
        }
        // Only socket paths are percent-encoded. In other hosts, a '%' begins the zone of an IPv6 address.
        given.push((SERVERS, if self.has_sockets { decode(SERVERS, servers)? } else { servers.into() }));
        for parameter in parameters(query) {
            let (name, value) = parameter?;
            // Reject `?password` or `;password` inside another parameter, where the user meant `&password`.
            // Error messages quote that parameter's name and value, so they would reveal the password.
            if name != "password"
                && [name, &value].iter().any(|it| it.contains("?password") || it.contains(";password"))
            {
                return Err(Error::invalid_config(
                    "`password` is preceded by '?' or ';' inside another parameter: separate parameters with '&'",
                ));
            }
            given.push((name, value));
        }
        let is_tls = self.tls_scheme == Some(scheme);
        Ok(Url { syntax: *self, text, is_tls, path, given, asked: Vec::new(), deferred: None })
    }
}

/// The key under which the server list is stored. A `servers=` parameter overrides the servers before the
/// `?`.
const SERVERS: &str = "servers";

/// A parsed URL, from which a backend takes its settings one by one. If a parameter is repeated, the last one counts.
///
/// Not `Debug`, because it may hold a password.
pub struct Url<'a> {
    syntax: Syntax,
    text: &'a str,
    is_tls: bool,
    path: &'a str,
    /// The parameters that have not been taken yet.
    given: Vec<(&'a str, String)>,
    /// The parameter names that the backend has asked for. The error for an unknown parameter lists them.
    asked: Vec<&'static str>,
    /// The first error passed to `defer`.
    deferred: Option<Error>,
}

impl<'a> Url<'a> {
    /// Takes the parameter `name`.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if its value is not a `T`.
    pub fn take<T: Parameter>(&mut self, name: &'static str) -> Result<Option<T>> {
        self.asked.push(name);
        let mut last = None;
        for (_, value) in self.given.extract_if(.., |(given, _)| *given == name) {
            last = Some(T::parse(name, value)?);
        }
        Ok(last)
    }

    /// Takes the parameter `name` and stores it in `setting`. Leaves `setting` unchanged if the parameter is
    /// absent.
    ///
    /// # Errors
    /// As [`take`](Self::take).
    pub fn read<T: Parameter>(&mut self, name: &'static str, setting: &mut T) -> Result<()> {
        if let Some(value) = self.take(name)? {
            *setting = value;
        }
        Ok(())
    }

    /// Takes the servers, as they were written. [`Syntax::addresses`] checks them.
    pub fn servers(&mut self) -> Vec<String> {
        let servers = self.given.extract_if(.., |(name, _)| *name == SERVERS).last();
        let servers = servers.iter().flat_map(|(_, servers)| servers.split(','));
        servers.filter(|server| !server.is_empty()).map(Into::into).collect()
    }

    /// Takes the path: the text after the servers and a `/`. The path is not percent-decoded.
    pub fn path(&mut self) -> &'a str {
        std::mem::take(&mut self.path)
    }

    /// Takes the parameters of [`SessionOptions`] into `options`.
    ///
    /// # Errors
    /// As [`take`](Self::take) and [`SessionFile::new`].
    pub fn read_session(&mut self, options: &mut SessionOptions) -> Result<()> {
        self.read("ttl", &mut options.ttl)?;
        self.read("timeout", &mut options.timeout)?;
        self.read("drift", &mut options.drift)?;
        options.margin = self.take("margin")?;
        if let Some(value) = self.take("lock_dir")? {
            options.set_lock_dir(value);
        }
        self.read("lock_linger", &mut options.lock_linger)?;
        self.read("accept_data_loss", &mut options.accept_data_loss)?;
        let file = self.take::<PathBuf>("session_file")?;
        options.file = file.map(|path| SessionFile::new(path, self.text)).transpose()?;
        options.url.0 = self.text.to_owned();
        Ok(())
    }

    /// Takes a secret, either from the parameter `name` or from the file that the parameter `file_name`
    /// points to: for example, `password` and `password_file`. A login before the `@` counts as `user` and
    /// `password`.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if both parameters are set.
    pub fn secret(&mut self, name: &'static str, file_name: &'static str) -> Result<Option<Credential>> {
        match (self.take::<String>(name)?, self.take(file_name)?) {
            (Some(_), Some(_)) => {
                Err(Error::invalid_config(format!("both `{name}` and `{file_name}` are set: remove one")))
            }
            (secret, file) => Ok(secret.map(Credential::new).or(file)),
        }
    }

    /// Takes `ca`, `cert` and `key`. Returns `None` if TLS is off.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if any of them is set but the URL has the plaintext
    /// scheme.
    pub fn tls(&mut self) -> Result<Option<TlsOptions>> {
        let tls = TlsOptions { ca: self.take("ca")?, cert: self.take("cert")?, key: self.take("key")? };
        let is_given = tls.ca.is_some() || tls.cert.is_some() || tls.key.is_some();
        match self.syntax.tls_scheme {
            Some(scheme) if is_given && !self.is_tls => Err(Error::invalid_config(format!(
                "`ca`, `cert` and `key` require TLS: use {scheme}:// instead of {}://",
                self.syntax.schemes[0]
            ))),
            _ => Ok((is_given || self.is_tls).then_some(tls)),
        }
    }

    /// Takes all parameters that are left, for a backend that passes them on to its client library.
    pub fn rest(&mut self) -> Vec<(&'a str, String)> {
        std::mem::take(&mut self.given)
    }

    /// Returns the parameter names that the backend has asked for, to list in the error for an unknown
    /// parameter.
    #[must_use]
    pub fn known(&self) -> String {
        self.asked.join(", ")
    }

    /// Checks that it is safe to quote the unknown parameter `name` in an error. The name could be the tail
    /// of a password that contains an unencoded `&`.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig), without the name, if it directly follows a password.
    pub fn check_quotable(&self, name: &str) -> Result<()> {
        let mut following = self.text.split("password=").skip(1).filter_map(|after| after.split('&').nth(1));
        if following.any(|pair| pair.split('=').next() == Some(name)) {
            return Err(Error::invalid_config(
                "an unknown parameter follows the password: remove it, or write %26 for an '&' in the password",
            ));
        }
        Ok(())
    }

    /// Saves the error in `check`, if any, to be returned at the end of parsing. An error for an unknown
    /// parameter takes precedence, because a setting that seems to be missing may only be misspelt.
    pub fn defer(&mut self, check: Result<()>) {
        self.deferred = self.deferred.take().or(check.err());
    }

    fn finish(self) -> Result<()> {
        if let Some((name, _)) = self.given.first() {
            self.check_quotable(name)?;
            let why = format!("unknown parameter {name:?}: expected one of {}", self.known());
            return Err(Error::invalid_config(why));
        }
        if let Some(error) = self.deferred {
            return Err(error);
        }
        let path = self.path.trim_end_matches('/');
        if !path.is_empty() {
            let remedy = if self.asked.contains(&"root") {
                format!("use `?root=/{path}`")
            } else {
                "remove it".into()
            };
            return Err(Error::invalid_config(format!("the URL has the path /{path}: {remedy}")));
        }
        Ok(())
    }
}

/// A type that can be parsed from a URL parameter.
pub trait Parameter: Sized {
    /// Parses the decoded value of the parameter `name`.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig), naming the parameter, its value and the allowed
    /// values.
    fn parse(name: &str, value: String) -> Result<Self>;
}

impl Parameter for String {
    fn parse(_: &str, value: String) -> Result<Self> {
        Ok(value)
    }
}

impl Parameter for PathBuf {
    fn parse(_: &str, value: String) -> Result<Self> {
        Ok(value.into())
    }
}

/// Parses the value as the path of a file.
impl Parameter for Credential {
    fn parse(name: &str, value: String) -> Result<Self> {
        // Reject an inline PEM value here. It is probably a private key, and later errors would quote it as a
        // path.
        if value.is_empty() || value.contains("-----BEGIN") {
            return Err(Error::invalid_config(format!(
                "`{name}` is not a path: set it to the path of a file"
            )));
        }
        Ok(Self::file(value))
    }
}

impl Parameter for Duration {
    fn parse(name: &str, value: String) -> Result<Self> {
        duration(name, &value)
    }
}

impl Parameter for bool {
    fn parse(name: &str, value: String) -> Result<Self> {
        match value.as_str() {
            "yes" | "true" => Ok(true),
            "no" | "false" => Ok(false),
            _ => Err(Error::invalid_config(format!("{name} is {value:?}: expected `yes` or `no`"))),
        }
    }
}

impl Parameter for u64 {
    fn parse(name: &str, value: String) -> Result<Self> {
        number(name, &value, "expected a whole number")
    }
}

/// A fraction. Its range is not checked.
impl Parameter for f64 {
    fn parse(name: &str, value: String) -> Result<Self> {
        number(name, &value, "expected a fraction, such as 0.01 for one percent")
    }
}

/// Parses a duration with a unit: `200ms`, `6s`, `1m 30s`. It is at most 100 years.
///
/// # Errors
/// [`ErrorKind::InvalidConfig`](crate::ErrorKind::InvalidConfig), quoting `name` and `text`.
pub fn duration(name: &str, text: &str) -> Result<Duration> {
    // `humantime` panics if the total is exactly 2^64 s. Only a long text or a long number can reach that
    // total, so reject both. Ignore whitespace here, because the parser skips spaces inside a number.
    let compact: String = text.split_whitespace().collect();
    let mut numbers = compact.split(|it: char| !it.is_ascii_digit());
    let is_short = compact.len() <= 48 && numbers.all(|number| number.len() <= 10);
    let parsed = is_short.then(|| humantime::parse_duration(text).ok()).flatten();
    parsed.filter(|duration| *duration <= MAX_DURATION).ok_or_else(|| {
        Error::invalid_config(format!(
            "{name} is {text:?}: expected a number with a unit, such as `200ms`, `6s` or `1m`, and at most 100 years"
        ))
    })
}

fn number<T: FromStr>(name: &str, text: &str, hint: &str) -> Result<T> {
    text.parse().map_err(|_| Error::invalid_config(format!("{name} is {text:?}: {hint}")))
}
