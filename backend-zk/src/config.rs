//! Coordinator settings ([`Config`]) and URL parsing ([`Config::parse`]).

use std::time::Duration;

use election_core::backend::url;
use election_core::session_file::SessionFile;
use election_core::{Result, Timing};
use secrecy::SecretString;

use crate::error::{BACKEND, invalid};

/// Settings of a [`ZkCoordinator`](crate::ZkCoordinator).
///
/// | URL | field | default |
/// | --- | --- | --- |
/// | `h1:2181,h2:2181` | [`endpoints`](Self::endpoints) | none; the port is 2181 if left out |
/// | `user:password@` (percent-encoded) | [`credentials`](Self::credentials) | none |
/// | `?ttl=6s` | [`ttl`](Self::ttl) | 6 s |
/// | `?root=/election` | [`root`](Self::root) | `/election` |
/// | `?timeout=4s` | [`timeout`](Self::timeout) | 4 s |
/// | `?drift=0.01` | [`drift`](Self::drift) | 0.01 |
/// | `?margin=60ms` | [`margin`](Self::margin) | a hundredth of the session timeout |
/// | `?session_file=/run/app/session` | [`session_file`](Self::session_file) | none |
///
/// Durations are written with their unit: `200ms`, `6s`, `1m`.
///
/// TLS and SASL are features of the `zookeeper-client` crate (0.11). Enable them there, and provide clients through
/// [`ZkCoordinator::with_clients`](crate::ZkCoordinator::with_clients).
#[derive(Debug, Clone)]
pub struct Config {
    /// The servers, as `host:port`, all of one ensemble. May be empty with [`from_client`](crate::from_client).
    pub endpoints: Vec<String>,
    /// The parent znode of all elections. It is created if absent, and so is `<root>/.sessions`.
    ///
    /// Processes with different [credentials](Self::credentials) can share a root that already exists and lets them
    /// create znodes. Any client can then create and delete znodes in `<root>/.sessions`. Deleting one is harmless,
    /// because the next renewal recreates it, but replacing one with another user's znode ends that session's
    /// leaderships. Share a root only with processes that you trust not to do that.
    pub root: String,
    /// ZooKeeper's session timeout: how long a session lasts without a renewal. Servers grant between 2 and 20 ticks
    /// (a tick is 2 s by default), and all timing is derived from the granted value.
    pub ttl: Duration,
    /// How long to look for a server before an operation fails with
    /// [`Unavailable`](election_core::Kind::Unavailable).
    pub timeout: Duration,
    /// How much slower our clock may run than the servers' clocks: see [`Timing::drift`]. Above 0.1, a single server
    /// that hangs at the wrong moment can end a leadership, because too little of the session timeout is left to fail
    /// over.
    pub drift: f64,
    /// Subtracted from every deadline, in addition to the drift: see [`Timing::margin`].
    pub margin: Option<Duration>,
    /// The credentials for the `digest` scheme. With them, only this user can access the znodes that we create;
    /// without them, any client can. ZooKeeper treats a wrong password as a different user, who is denied access to
    /// those znodes. A process that may not read an election's records sees
    /// [`Vacant`](election_core::LeaderEvent::Vacant) or an error even while there is a leader, so give all processes
    /// of an election the same credentials.
    pub credentials: Option<Credentials>,
    /// Where the session is kept, so that a supervisor can end it when this process has died: see
    /// [`session_file`](election_core::session_file).
    pub session_file: Option<SessionFile>,
}

/// A user name and a password.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The user name. It must not contain a colon.
    pub user: String,
    /// The password, hidden from `Debug` output. Convert a string with `.into()`.
    pub password: SecretString,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            root: "/election".into(),
            ttl: Duration::from_secs(6),
            timeout: Duration::from_secs(4),
            drift: 0.01,
            margin: None,
            credentials: None,
            session_file: None,
        }
    }
}

impl Config {
    /// The number of renewals by which the proof lags: a committed renewal shows only that the *previous* renewal reset
    /// the session's timeout at the ensemble's leader.
    pub(crate) const PROOF_LAG: u32 = 1;

    /// The largest drift bound that leaves renewals far enough apart to be proofs: see [`timing`](Self::timing).
    const MAX_DRIFT: f64 = 0.25;

    /// Parses a URL such as `zk://user:password@h1:2181,h2:2181?ttl=6s&root=/election`.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::Kind::InvalidConfig), naming the invalid part. It never contains the
    /// password.
    pub fn parse(text: &str) -> Result<Self> {
        let config = parse_url(text).map_err(|error| error.with_backend(BACKEND))?;
        if config.endpoints.is_empty() {
            return Err(invalid("the URL names no server: give zk://host:2181"));
        }
        config.validate()?;
        Ok(config)
    }

    /// The server list, for error messages.
    pub(crate) fn servers(&self) -> String {
        if self.endpoints.is_empty() { "the provided client".to_owned() } else { self.endpoints.join(", ") }
    }

    /// Checks that the settings are in range and consistent with each other.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::Kind::InvalidConfig), naming the setting and its limit.
    pub fn validate(&self) -> Result<()> {
        validate_root(&self.root)?;
        if self.timeout < Duration::from_millis(1) || self.timeout > Duration::from_secs(3600) {
            return Err(invalid(format!("timeout is {:?}: give 1ms to 1h", self.timeout)));
        }
        if let Some(Credentials { user, .. }) = &self.credentials
            && (user.is_empty() || user.contains(':'))
        {
            return Err(invalid("the user of the credentials must not be empty nor contain ':'"));
        }
        self.timing(self.ttl).validate(Self::PROOF_LAG).map_err(|error| error.with_backend(BACKEND))
    }

    /// The session timing for the timeout that the servers granted.
    ///
    /// Renewals are a third of the session timeout apart, and an attempt may take a seventh. The proof is one renewal
    /// behind, so a deadline must cover two intervals, one failed attempt and one that succeeds: 2/3 + 2/7 = 0.952 of
    /// the timeout, of which 0.98 is left after the default drift and margin. A third also exceeds the half tick in
    /// which the ensemble's leader collects session touches from its followers, because a timeout is at least two
    /// ticks. A drift above 0.25 would need a shorter interval, so `validate` rejects it.
    #[must_use]
    pub fn timing(&self, granted: Duration) -> Timing {
        let timing = Timing {
            renew_every: granted / 3,
            attempt_timeout: granted / 7,
            margin: self.margin.unwrap_or(granted / 100),
            ..Timing::for_ttl(granted)
        };
        if self.drift > Self::MAX_DRIFT {
            return Timing { drift: self.drift, ..timing };
        }
        timing.with_drift(self.drift)
    }
}

fn validate_root(root: &str) -> Result<()> {
    let is_valid = |step: &str| {
        !step.is_empty()
            && step != "."
            && step != ".."
            && !step.chars().any(|c| c.is_control() || c == '\u{fffd}')
    };
    let free = root != "/zookeeper" && !root.starts_with("/zookeeper/");
    if free && root.strip_prefix('/').is_some_and(|steps| steps.split('/').all(is_valid)) {
        return Ok(());
    }
    Err(invalid(format!(
        "root is {root:?}: give an absolute path without a trailing slash, outside /zookeeper"
    )))
}

/// Parsed by hand, because the standard URL grammar allows only one host.
fn parse_url(text: &str) -> Result<Config> {
    let rest = match text.split_once("://") {
        Some(("zk", rest)) => rest,
        Some(("zks", _)) => {
            return Err(invalid(
                "zks:// is not supported: configure clients with TLS and pass them to ZkCoordinator::with_clients",
            ));
        }
        _ => return Err(invalid("the URL does not begin with zk://")),
    };
    let (authority, query) = url::split_query(rest)?;
    // Split at the last '@', which tolerates an unencoded one in the password.
    let (userinfo, hosts) = match authority.rsplit_once('@') {
        Some((userinfo, hosts)) => (Some(userinfo), hosts),
        None => (None, authority),
    };
    let hosts = hosts.strip_suffix('/').unwrap_or(hosts);
    let mut config = Config {
        endpoints: hosts.split(',').map(endpoint).collect::<Result<_>>()?,
        credentials: userinfo.map(credentials).transpose()?,
        ..Config::default()
    };
    for parameter in url::parameters(query) {
        let (name, value) = parameter?;
        match name {
            "session_file" => config.session_file = Some(SessionFile::new(value, text)?),
            _ => set(&mut config, name, value)?,
        }
    }
    Ok(config)
}

fn set(config: &mut Config, name: &str, value: String) -> Result<()> {
    match name {
        "ttl" => config.ttl = url::duration(name, &value)?,
        "timeout" => config.timeout = url::duration(name, &value)?,
        "margin" => config.margin = Some(url::duration(name, &value)?),
        "root" => config.root = value,
        "drift" => config.drift = url::fraction(name, &value)?,
        _ => {
            return Err(invalid(format!(
                "unknown parameter {name:?} in the URL: valid parameters are ttl, root, timeout, drift, margin, session_file"
            )));
        }
    }
    Ok(())
}

/// Parses `host[:port]`. The default port is 2181, and an IPv6 address must be in brackets.
fn endpoint(text: &str) -> Result<String> {
    if let Some((server, chroot)) = text.split_once('/') {
        return Err(invalid(format!(
            "{server:?} is followed by the path /{chroot}: a chroot is not supported in the URL, give ?root=/{chroot}/election"
        )));
    }
    let wrong =
        || invalid(format!("{text:?} is not a server address: give host:port, with commas between several"));
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, port),
        _ => (text, "2181"),
    };
    let address = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let is_valid = match address {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            !host.is_empty()
                && host.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_'))
        }
    };
    match port.parse::<u16>() {
        Ok(port) if port > 0 && is_valid => Ok(format!("{host}:{port}")),
        _ => Err(wrong()),
    }
}

fn credentials(userinfo: &str) -> Result<Credentials> {
    let (user, password) = userinfo
        .split_once(':')
        .ok_or_else(|| invalid("the credentials have no password: give user:password@ before the hosts"))?;
    Ok(Credentials { user: url::decode("user", user)?, password: url::decode("password", password)?.into() })
}

#[cfg(test)]
mod tests {
    use election_core::Kind;
    use secrecy::ExposeSecret;

    use super::*;

    #[test]
    fn a_drift_bound_of_a_quarter_is_possible_and_a_larger_one_is_refused() {
        let config = |drift| Config { drift, ..Config::default() };
        let timing = config(0.25).timing(Duration::from_millis(200));
        timing.validate(Config::PROOF_LAG).unwrap();
        assert!(timing.renew_every >= Duration::from_millis(50), "half a tick of 100 ms: {timing:?}");
        config(0.3).timing(Duration::from_secs(4)).validate(Config::PROOF_LAG).unwrap_err();
    }

    #[test]
    fn the_default_timings_hold_for_every_timeout() {
        let config = Config::default();
        for millis in [200, 4_000, 6_000, 40_000] {
            config.timing(Duration::from_millis(millis)).validate(Config::PROOF_LAG).unwrap();
        }
        config.validate().unwrap();
    }

    #[test]
    fn a_margin_too_large_for_the_timeout_is_rejected() {
        let config = Config { margin: Some(Duration::from_secs(1)), ..Config::default() };
        let error = config.validate().unwrap_err();
        assert_eq!(error.kind(), Kind::InvalidConfig);
        assert!(error.to_string().contains("is needed"), "{error}");
    }

    #[test]
    fn roots_are_absolute_paths_outside_the_reserved_one() {
        for root in ["election", "/", "/a/", "/a//b", "/a/../b", "", "/zookeeper", "/zookeeper/x", "/a\u{1}"]
        {
            let error = Config { root: root.into(), ..Config::default() }.validate().unwrap_err();
            assert!(error.to_string().contains("root is"), "{error}");
        }
        for root in ["/election", "/a/b", "/zookeepers"] {
            Config { root: root.into(), ..Config::default() }.validate().unwrap();
        }
    }

    #[test]
    fn parses_every_part_of_a_url() {
        let config = Config::parse(
            "zk://bob:p%40ss%3Aw@h1:2181,h2,[::1]:2183/?ttl=9s&root=/a%2Fb&timeout=500ms&drift=0.02&margin=10ms",
        )
        .unwrap();
        assert_eq!(config.endpoints, ["h1:2181", "h2:2181", "[::1]:2183"]);
        let Credentials { user, password } = config.credentials.as_ref().unwrap();
        assert_eq!((user.as_str(), password.expose_secret()), ("bob", "p@ss:w"));
        assert_eq!(config.ttl, Duration::from_secs(9));
        assert_eq!(config.root, "/a/b");
        assert_eq!(config.timeout, Duration::from_millis(500));
        assert_eq!(config.margin, Some(Duration::from_millis(10)));
        assert!((config.drift - 0.02).abs() < f64::EPSILON);
    }

    #[test]
    fn url_errors_name_the_problem_and_hide_the_password() {
        for (url, says) in [
            ("zk://", "is not a server address"),
            ("zk://h1:2181,,h2", "is not a server address"),
            ("zk://h1:port", "is not a server address"),
            ("zk://h1:0", "is not a server address"),
            ("zk://u:hush@h1/path", "give ?root=/path/election"),
            ("http://u:hush@h1", "does not begin with zk://"),
            ("zks://u:hush@h1", "with_clients"),
            ("zk://u:hush@h1?lifetime=5s", "unknown parameter \"lifetime\""),
            ("zk://u:hush@h1?ttl=5", "ttl is \"5\""),
            ("zk://u:hush@h1?ttl=5x", "ttl is \"5x\""),
            ("zk://u:hush@h1?ttl=1ms", "ttl is 1ms"),
            ("zk://u:hush@h1?root=election", "root is \"election\""),
            ("zk://u:hush@h1?drift=x", "drift is \"x\""),
            ("zk://hush@h1", "no password"),
            ("zk://u:hush?@h1", "write %3F"),
            ("zk://u:pass?hush@h1", "write %3F"),
            ("zk://u:hush%zz@h1", "password is not percent-encoded"),
            ("zk://:hush@h1", "must not be empty"),
        ] {
            let error = Config::parse(url).unwrap_err();
            assert_eq!(error.kind(), Kind::InvalidConfig, "{url}");
            assert!(error.to_string().starts_with("zk: "), "{url}: {error}");
            let text = format!("{error} {error:?}");
            assert!(text.contains(says), "{url}: {text}");
            assert!(!text.contains("hush"), "{text}");
        }
    }

    #[test]
    fn debug_output_hides_the_password() {
        let config = Config::parse("zk://bob:hush@h1").unwrap();
        let text = format!("{config:?}");
        assert!(text.contains("bob") && !text.contains("hush"), "{text}");
    }
}
