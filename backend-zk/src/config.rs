//! [`Config`]: what a coordinator needs to know, and [`Config::parse`], the same from a URL.

use std::fmt;
use std::time::Duration;

use election_core::backend::url;
use election_core::{Result, Timing};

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
/// | `?margin=60ms` | [`margin`](Self::margin) | a hundredth of the timeout |
///
/// Durations are written with their unit: `200ms`, `6s`, `1m`.
///
/// TLS and SASL are features of the crate `zookeeper-client`, 0.11: switch them on there, and hand in clients through
/// [`ZkCoordinator::with_clients`](crate::ZkCoordinator::with_clients).
#[derive(Clone)]
pub struct Config {
    /// The servers, as `host:port`; all of one ensemble. May be empty when one client is handed in.
    pub endpoints: Vec<String>,
    /// The znode under which elections live. It is created if absent; `<root>/.sessions` belongs to us, too.
    ///
    /// Processes with different [credentials](Self::credentials) can share a root that already exists and lets them
    /// create znodes. Then everybody can create and delete znodes in `<root>/.sessions`. Deleting one costs nobody a
    /// leadership, as the next renewal creates it again; but a process that puts a znode of its own in its place ends
    /// leaderships. So share a root only with those whom you trust that far.
    pub root: String,
    /// How long a session lasts without a renewal: ZooKeeper's session timeout. The servers grant 2 to 20 of their ticks (a tick is 2 s by default):
    /// everything is derived from what they granted.
    pub ttl: Duration,
    /// How long to look for a server before an operation fails with
    /// [`Unavailable`](election_core::Kind::Unavailable).
    pub timeout: Duration,
    /// How much slower our clock may run than the servers': see [`Timing::drift`]. Above 0.1, a leadership can end
    /// because one server falls silent at the wrong moment: too little of the timeout is left to find another one.
    pub drift: f64,
    /// What is taken off every deadline besides: see [`Timing::margin`].
    pub margin: Option<Duration>,
    /// The user to log in as, in the `digest` scheme. What we create then belongs to that user alone; without
    /// credentials it belongs to everybody. ZooKeeper treats a wrong password as another user, who is refused at the
    /// first one's znodes. A process that may not read an election's records sees
    /// [`Vacant`](election_core::LeaderEvent::Vacant) or an error even if somebody leads, so give all processes of an
    /// election the same credentials.
    pub credentials: Option<Credentials>,
}

/// A user and a password; shown as the user only.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The name; it must not contain a colon.
    pub user: String,
    /// The password.
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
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
        }
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("endpoints", &self.endpoints)
            .field("root", &self.root)
            .field("ttl", &self.ttl)
            .field("timeout", &self.timeout)
            .field("drift", &self.drift)
            .field("margin", &self.margin)
            .field("credentials", &self.credentials)
            .finish()
    }
}

impl Config {
    /// The number of renewals by which proof lags: a write shows that the *previous* one reached the leader.
    pub(crate) const BEHIND: u32 = 1;

    /// The largest drift bound for which renewals are spread so far apart that each is a proof: see
    /// [`timing`](Self::timing).
    const MAX_DRIFT: f64 = 0.25;

    /// Reads a URL: `zk://user:password@h1:2181,h2:2181?ttl=6s&root=/election`.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::Kind::InvalidConfig), which names the part that is wrong and never shows
    /// the password.
    pub fn parse(text: &str) -> Result<Self> {
        let config = parse_url(text).map_err(|error| error.backend(BACKEND))?;
        if config.endpoints.is_empty() {
            return Err(invalid("the URL names no server: give zk://host:2181"));
        }
        config.validate()?;
        Ok(config)
    }

    /// The servers, for messages.
    pub(crate) fn servers(&self) -> String {
        if self.endpoints.is_empty() { "the client handed in".to_owned() } else { self.endpoints.join(", ") }
    }

    /// Refuses settings that do not fit together.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::Kind::InvalidConfig), with what was found and what is needed.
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
        self.timing(self.ttl).validate(Self::BEHIND).map_err(|error| error.backend(BACKEND))
    }

    /// The durations that follow from the session timeout that the servers granted.
    ///
    /// Renewals are a third of it apart. As the proof is one renewal behind, this leaves room for one failed attempt:
    /// 2/3 + 2/7 = 0.952 of the timeout is needed, and 0.98 is there. A third is also longer than the half tick after
    /// which the leader collects its followers' touches, since a timeout has at least two ticks. With a drift above
    /// 0.25 it would not be: `validate` refuses that.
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
    let sound = |step: &str| {
        !step.is_empty()
            && step != "."
            && step != ".."
            && !step.chars().any(|c| c.is_control() || c == '\u{fffd}')
    };
    let free = root != "/zookeeper" && !root.starts_with("/zookeeper/");
    if free && root.strip_prefix('/').is_some_and(|steps| steps.split('/').all(sound)) {
        return Ok(());
    }
    Err(invalid(format!(
        "root is {root:?}: give an absolute path without a slash at its end, outside /zookeeper"
    )))
}

/// By hand: a host list is no authority that a URL library accepts.
fn parse_url(text: &str) -> Result<Config> {
    let rest = match text.split_once("://") {
        Some(("zk", rest)) => rest,
        Some(("zks", _)) => {
            return Err(invalid(
                "zks:// is not offered: configure a client with TLS and hand it to ZkCoordinator::with_clients",
            ));
        }
        _ => return Err(invalid("the URL does not begin with zk://")),
    };
    let (authority, query) = url::split_query(rest)?;
    // The last '@': an unencoded one in a password is thus forgiven.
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
        set(&mut config, name, value)?;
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
                "unknown parameter {name:?} in the URL: known are ttl, root, timeout, drift, margin"
            )));
        }
    }
    Ok(())
}

/// One server; its port is 2181 if left out. An IPv6 address stands in brackets.
fn endpoint(text: &str) -> Result<String> {
    if let Some((server, chroot)) = text.split_once('/') {
        return Err(invalid(format!(
            "{server:?} is followed by the path /{chroot}: a chroot has no place in this URL, give ?root=/{chroot}/election"
        )));
    }
    let wrong = || invalid(format!("{text:?} is no server: give host:port, with commas between several"));
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, port),
        _ => (text, "2181"),
    };
    let address = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let sound = match address {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            !host.is_empty()
                && host.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_'))
        }
    };
    match port.parse::<u16>() {
        Ok(port) if port > 0 && sound => Ok(format!("{host}:{port}")),
        _ => Err(wrong()),
    }
}

fn credentials(userinfo: &str) -> Result<Credentials> {
    let (user, password) = userinfo
        .split_once(':')
        .ok_or_else(|| invalid("the credentials have no password: give user:password@ before the hosts"))?;
    Ok(Credentials { user: url::decode("user", user)?, password: url::decode("password", password)? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use election_core::Kind;

    #[test]
    fn a_drift_bound_of_a_quarter_is_possible_and_a_larger_one_is_refused() {
        let config = |drift| Config { drift, ..Config::default() };
        let timing = config(0.25).timing(Duration::from_millis(200));
        timing.validate(Config::BEHIND).unwrap();
        assert!(timing.renew_every >= Duration::from_millis(50), "half a tick of 100 ms: {timing:?}");
        config(0.3).timing(Duration::from_secs(4)).validate(Config::BEHIND).unwrap_err();
    }

    #[test]
    fn the_default_timings_hold_for_every_timeout() {
        let config = Config::default();
        for millis in [200, 4_000, 6_000, 40_000] {
            config.timing(Duration::from_millis(millis)).validate(Config::BEHIND).unwrap();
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
        assert_eq!(config.credentials, Some(Credentials { user: "bob".into(), password: "p@ss:w".into() }));
        assert_eq!(config.ttl, Duration::from_secs(9));
        assert_eq!(config.root, "/a/b");
        assert_eq!(config.timeout, Duration::from_millis(500));
        assert_eq!(config.margin, Some(Duration::from_millis(10)));
        assert!((config.drift - 0.02).abs() < f64::EPSILON);
    }

    #[test]
    fn url_errors_name_the_problem_and_hide_the_password() {
        for (url, says) in [
            ("zk://", "is no server"),
            ("zk://h1:2181,,h2", "is no server"),
            ("zk://h1:port", "is no server"),
            ("zk://h1:0", "is no server"),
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
