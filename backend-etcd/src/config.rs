//! Coordinator settings ([`Config`]) and URL parsing ([`ParsedUrl`]).

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use election_core::backend::url;
use election_core::session_file::SessionFile;
use election_core::{Error, Result, Timing};
use secrecy::SecretString;

use crate::error::BACKEND;

/// The settings of an [`EtcdCoordinator`](crate::EtcdCoordinator).
///
/// In a URL each is a parameter of the same name: `etcd://host:2379?root=/election&ttl=5s`.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    /// The key prefix of all elections; the default is `/election`. The records of the election `billing` are under
    /// `/election/billing/`, where `etcdctl elect /election/billing` competes with them.
    pub root: String,
    /// How long the service keeps a session that is not renewed; the default is 5 s. etcd counts in whole seconds
    /// (fractions are rounded up) and raises a TTL below its minimum (one and a half election timeouts: 2 s by
    /// default). See [`EtcdCoordinator::granted_ttl`](crate::EtcdCoordinator::granted_ttl) for what it granted.
    pub ttl: Duration,
    /// How much slower our clock may run than the servers' clocks, as a fraction; the default, 0.01, is one percent.
    pub drift: f64,
    /// Subtracted from the deadline to leave time to act after a check; by default a hundredth of the TTL.
    pub margin: Option<Duration>,
    /// How long connecting, joining an election or confirming a resignation may take, across all attempts and
    /// endpoints, before it fails with `Unavailable` or `Timeout`; the default is 3 s. Time spent queued behind other
    /// requests of this process does not count.
    pub timeout: Duration,
    /// Where the session is kept, so that a supervisor can end it when this process has died: see
    /// [`session_file`](election_core::session_file).
    pub session_file: Option<SessionFile>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            root: "/election".to_owned(),
            ttl: Duration::from_secs(5),
            drift: 0.01,
            margin: None,
            timeout: Duration::from_secs(3),
            session_file: None,
        }
    }
}

impl Config {
    /// The maximum length of the root, in bytes.
    const MAX_ROOT: usize = 512;

    /// Checks that the settings are in range and consistent with each other.
    ///
    /// # Errors
    /// [`Kind::InvalidConfig`](election_core::Kind::InvalidConfig), naming the setting and its limit.
    pub fn validate(&self) -> Result<()> {
        let Self { root, ttl, timeout, .. } = self;
        let invalid = |message: String| Err(Error::invalid_config(message).with_backend(BACKEND));
        if root.len() > Self::MAX_ROOT || root.ends_with('/') || root.chars().any(char::is_control) {
            return invalid(format!(
                "root is {root:?}: give at most {} bytes without control characters and without a '/' at the end",
                Self::MAX_ROOT
            ));
        }
        if *ttl > Timing::MAX_TTL {
            return invalid(format!("ttl is {ttl:?}: give at most {:?}", Timing::MAX_TTL));
        }
        if *timeout < Duration::from_millis(10) || *timeout > Duration::from_secs(60) {
            return invalid(format!("timeout is {timeout:?}: give 10ms to 60s"));
        }
        self.timing(Duration::MAX).validate(0).map_err(|error| error.with_backend(BACKEND))
    }

    /// The TTL to request, rounded up to whole seconds.
    pub(crate) fn ttl_seconds(&self) -> i64 {
        let seconds = self.ttl.as_secs() + u64::from(self.ttl.subsec_nanos() > 0);
        i64::try_from(seconds).unwrap_or(i64::MAX)
    }

    /// The session timing for a granted TTL. It never relies on more than the requested TTL: each server raises a TTL
    /// to its own minimum, and the etcd leader may have a lower minimum than the server that responded.
    pub(crate) fn timing(&self, granted: Duration) -> Timing {
        let asked = Duration::from_secs(self.ttl_seconds().unsigned_abs());
        let default = Timing::for_ttl(granted.min(asked)).with_drift(self.drift);
        Timing { margin: self.margin.unwrap_or(default.margin), ..default }
    }
}

const DEFAULT_PORT: &str = "2379";

/// The valid parameter names, for the error about an unknown one.
const KNOWN: &str = "root, ttl, drift, margin, timeout, ca, cert, key, domain, session_file";

/// A parsed URL: `etcd://user:pass@host:2379,host2:2379?ttl=5s&root=/election`, or `etcds://` for TLS.
///
/// Parsed by hand, because the standard URL grammar allows only one host.
#[derive(Debug)]
pub(crate) struct ParsedUrl {
    /// `host:port`, in the order given.
    pub(crate) hosts: Vec<String>,
    pub(crate) user: Option<(String, SecretString)>,
    /// Present for `etcds://`.
    pub(crate) tls: Option<Tls>,
    pub(crate) config: Config,
}

/// The TLS parameters of a URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Tls {
    pub(crate) ca: PathBuf,
    /// The client certificate and its key, for mutual TLS.
    pub(crate) identity: Option<(PathBuf, PathBuf)>,
    pub(crate) domain: Option<String>,
}

/// Formats the parameters as they appear in a URL.
impl fmt::Display for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ca={}", self.ca.display())?;
        if let Some((cert, key)) = &self.identity {
            write!(f, "&cert={}&key={}", cert.display(), key.display())?;
        }
        self.domain.as_ref().map_or(Ok(()), |domain| write!(f, "&domain={domain}"))
    }
}

impl ParsedUrl {
    pub(crate) fn parse(text: &str) -> Result<Self> {
        Self::read(text).map_err(|error| error.with_backend(BACKEND))
    }

    fn read(text: &str) -> Result<Self> {
        let (scheme, rest) = text.split_once("://").ok_or_else(|| invalid("the URL has no scheme"))?;
        let secure = match scheme {
            "etcd" => false,
            "etcds" => true,
            _ => return Err(invalid("the scheme of the URL is unknown: give etcd:// or etcds://")),
        };
        let (rest, query) = url::split_query(rest)?;
        // Split at the last '@', so that no part of a password is taken for a host and printed.
        let (user, rest) = match rest.rsplit_once('@') {
            Some((user, rest)) => (Some(credentials(user)?), rest),
            None => (None, rest),
        };
        let (hosts, path) = rest.split_once('/').unwrap_or((rest, ""));
        if path.starts_with('/') && hosts.ends_with(':') {
            return Err(invalid("the URL repeats its scheme: write it once, as in etcd://h1:2379,h2:2379"));
        }
        if !path.is_empty() {
            return Err(invalid(format!("the URL has the path {path:?}: give the root as ?root=/{path}")));
        }
        let hosts = hosts.split(',').map(host).collect::<Result<Vec<_>>>()?;
        let mut parameters = Parameters::default();
        for parameter in url::parameters(query) {
            let (name, value) = parameter?;
            match name {
                "session_file" => parameters.config.session_file = Some(SessionFile::new(value, text)?),
                _ => parameters.set(name, value)?,
            }
        }
        let tls = parameters.tls(secure)?;
        parameters.config.validate()?;
        Ok(Self { hosts, user, tls, config: parameters.config })
    }
}

#[derive(Default)]
struct Parameters {
    config: Config,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    domain: Option<String>,
}

impl Parameters {
    fn set(&mut self, name: &str, value: String) -> Result<()> {
        match name {
            "root" => self.config.root = value,
            "ttl" => self.config.ttl = url::duration(name, &value)?,
            "margin" => self.config.margin = Some(url::duration(name, &value)?),
            "timeout" => self.config.timeout = url::duration(name, &value)?,
            "drift" => self.config.drift = url::fraction(name, &value)?,
            "ca" => self.ca = Some(value.into()),
            "cert" => self.cert = Some(value.into()),
            "key" => self.key = Some(value.into()),
            "domain" => self.domain = Some(value),
            _ => {
                return Err(invalid(format!(
                    "the URL has the unknown parameter {name:?}: valid parameters are {KNOWN}"
                )));
            }
        }
        Ok(())
    }

    fn tls(&mut self, secure: bool) -> Result<Option<Tls>> {
        let Self { ca, cert, key, domain, .. } = self;
        if !secure {
            return if ca.is_none() && cert.is_none() && key.is_none() && domain.is_none() {
                Ok(None)
            } else {
                Err(invalid("ca=, cert=, key= and domain= are for TLS: give etcds:// instead of etcd://"))
            };
        }
        let identity = match (cert.take(), key.take()) {
            (Some(cert), Some(key)) => Some((cert, key)),
            (None, None) => None,
            (Some(_), None) => return Err(invalid("cert= is given and key= is not: give both or neither")),
            (None, Some(_)) => return Err(invalid("key= is given and cert= is not: give both or neither")),
        };
        // Do not fall back to the system roots: any public CA could then issue a certificate for the cluster.
        let ca = ca.take().ok_or_else(|| {
            invalid(
                "etcds:// needs ca=FILE, the PEM file of the authority that signed the servers' certificates",
            )
        })?;
        Ok(Some(Tls { ca, identity, domain: domain.take() }))
    }
}

fn invalid(message: impl Into<String>) -> Error {
    Error::invalid_config(message)
}

fn credentials(text: &str) -> Result<(String, SecretString)> {
    let (user, password) = text
        .split_once(':')
        .ok_or_else(|| invalid("the URL names a user without a password: give user:password@"))?;
    let user = url::decode("user", user)?;
    if user.is_empty() {
        return Err(invalid("the user name in the URL is empty: give user:password@"));
    }
    Ok((user, url::decode("password", password)?.into()))
}

fn host(text: &str) -> Result<String> {
    let wrong = |why: &str| invalid(format!("the host {text:?} {why}: give host:port, [v6]:port or host"));
    let (name, port) = match text.strip_prefix('[') {
        Some(rest) => {
            let (address, port) = rest.split_once(']').ok_or_else(|| wrong("lacks a ']'"))?;
            if address.parse::<std::net::Ipv6Addr>().is_err() {
                return Err(wrong("is not an IPv6 address"));
            }
            if !port.is_empty() && !port.starts_with(':') {
                return Err(wrong("has something other than a port after the ']'"));
            }
            (format!("[{address}]"), port.strip_prefix(':'))
        }
        None => {
            let (name, port) = text.split_once(':').map_or((text, None), |(name, port)| (name, Some(port)));
            if name.is_empty() {
                return Err(wrong("has no name"));
            }
            if !name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_')) {
                return Err(wrong("has characters other than ASCII letters, digits, '.', '-' and '_'"));
            }
            (name.to_owned(), port)
        }
    };
    let port = port.unwrap_or(DEFAULT_PORT);
    match port.parse::<u16>() {
        Ok(1..) => Ok(format!("{name}:{port}")),
        _ => Err(wrong("has an invalid port")),
    }
}

#[cfg(test)]
mod property_tests;

#[cfg(test)]
mod tests {
    use secrecy::ExposeSecret;

    use super::*;

    #[test]
    fn the_defaults_are_valid_and_the_ttl_is_rounded_up_to_seconds() {
        Config::default().validate().unwrap();
        let config = Config { ttl: Duration::from_millis(1_200), ..Config::default() };
        assert_eq!(config.ttl_seconds(), 2);
    }

    #[test]
    fn errors_name_the_setting_that_is_out_of_range() {
        let good = Config::default();
        for (bad, says) in [
            (Config { root: "/election/".into(), ..good.clone() }, "root is"),
            (Config { root: "a\nb".into(), ..good.clone() }, "root is"),
            (Config { ttl: Duration::ZERO, ..good.clone() }, "ttl is"),
            (Config { ttl: Duration::MAX, ..good.clone() }, "ttl is"),
            (Config { timeout: Duration::ZERO, ..good.clone() }, "timeout is"),
            (Config { drift: 1.5, ..good.clone() }, "drift is"),
            (Config { margin: Some(Duration::from_secs(4)), ..good.clone() }, "these timings"),
        ] {
            let error = bad.validate().unwrap_err();
            assert!(error.to_string().contains(says), "{error}");
        }
    }

    #[test]
    fn parses_hosts_credentials_and_parameters() {
        let address = ParsedUrl::parse(
            "etcd://us%40er:p%2Bw+@h1:2380,h2,[::1]:1/?ttl=1500ms&root=/prod%2Felection&drift=0.05",
        )
        .unwrap();
        assert_eq!(address.hosts, ["h1:2380", "h2:2379", "[::1]:1"]);
        let (user, password) = address.user.as_ref().unwrap();
        assert_eq!((user.as_str(), password.expose_secret()), ("us@er", "p+w+"));
        assert_eq!(address.config.ttl, Duration::from_millis(1500));
        assert_eq!(address.config.root, "/prod/election");
        assert!(!format!("{address:?}").contains("p+w"), "{address:?}");
    }

    #[test]
    fn parses_tls_parameters() {
        let tls =
            ParsedUrl::parse("etcds://h?ca=/c.pem&cert=/e.pem&key=/k.pem&domain=etcd").unwrap().tls.unwrap();
        assert_eq!(tls.ca, PathBuf::from("/c.pem"));
        assert_eq!(tls.identity, Some(("/e.pem".into(), "/k.pem".into())));
        assert_eq!(tls.domain.as_deref(), Some("etcd"));
    }

    #[test]
    fn url_errors_name_the_problem_and_hide_the_password() {
        for (url, says) in [
            ("etcd://h?tll=5s", "unknown parameter \"tll\""),
            ("etcd://h?ttl=5", "ttl is \"5\": give a number and its unit"),
            ("etcd://h?ttl=-1s", "ttl is \"-1s\""),
            ("etcd://h?ttl=0s", "ttl is 0ns"),
            ("etcd://h?timeout=99999999999999999999s", "timeout is"),
            ("etcd://h?drift=fast", "drift is \"fast\""),
            ("etcd://", "the host \"\" has no name"),
            ("etcd://h1,,h2", "the host \"\" has no name"),
            ("etcd://h:port", "an invalid port"),
            ("etcd://h:0", "an invalid port"),
            ("etcd://[::1", "lacks a ']'"),
            ("etcd://[::1]2379", "other than a port after the ']'"),
            ("etcd://h%zz", "characters other than ASCII letters"),
            ("etcd://h1,etcd://h2", "write it once"),
            ("etcd://h/election", "give the root as ?root=/election"),
            ("etcd://h?ca=/x", "give etcds://"),
            ("etcds://h", "needs ca=FILE"),
            ("etcds://h?ca=/x&cert=/y", "key= is not"),
            ("etcd://hunter2@h", "a user without a password"),
            ("etcd://u:hunter2%zz@h", "password is not percent-encoded"),
            ("etcd://:hunter2@h", "the user name in the URL is empty"),
            ("etcd://u:hunter2@h?x=hunter2", "unknown parameter \"x\""),
        ] {
            let error = ParsedUrl::parse(url).unwrap_err();
            assert_eq!(error.kind(), election_core::Kind::InvalidConfig, "{url}");
            assert!(error.to_string().starts_with("etcd: "), "{url}: {error}");
            assert!(error.to_string().contains(says), "{url}: {error}");
            assert!(!format!("{error} {error:?}").contains("hunter2"), "{error:?}");
        }
    }
}
