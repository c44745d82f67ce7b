//! Parsing and validation of configurations.

use std::time::Duration;

use election_core::ErrorKind;
use election_core::backend::TimingExt;
#[cfg(target_os = "linux")]
use proptest::prelude::*;
#[cfg(target_os = "linux")]
use testkit::config_strategies::{duration, url};

use super::*;

impl Config {
    /// The default settings for a client of `servers`.
    pub(crate) fn new(servers: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { servers: servers.into_iter().map(Into::into).collect(), ..Self::default() }
    }

    fn with_ttl(mut self, ttl: Duration) -> Self {
        self.session.ttl = ttl;
        self
    }
}

#[cfg(target_os = "linux")]
const PARAMETERS: &str = "node|data|listen|cluster|profile|ttl|timeout|snapshot_every|keep_entries";

#[cfg(target_os = "linux")]
proptest! {
    #![proptest_config(ProptestConfig::with_cases(4_000))]

    #[test]
    fn a_config_is_refused_or_safe(
        ttl in duration(), timeout in duration(), heartbeat in duration(), election_min in duration(),
        election_max in duration(), id in any::<u64>(),
    ) {
        let mut config = Config::new(["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"]).with_ttl(ttl);
        config.node = Some(NodeConfig::new(id % 5, "/data"));
        config.session.timeout = timeout;
        config.raft = RaftTiming { heartbeat, election_min, election_max };
        match config.validate() {
            Ok(()) => {
                prop_assert!((1..=3).contains(&(id % 5)));
                let timing = config.group().timing();
                prop_assert!(timing.validity().as_secs_f64() / (1.0 - timing.drift) <= ttl.as_secs_f64() * (1.0 + 1e-9));
                prop_assert!(timing.validity() >= timing.renew_every + timing.attempt_timeout * 2);
                // Two heartbeats fit into the shortest election timeout, and timeouts can be randomized.
                prop_assert!(heartbeat * 2 <= election_min && election_min < election_max);
                prop_assert!(!timeout.is_zero());
            }
            Err(error) => prop_assert_eq!(error.kind(), ErrorKind::InvalidConfig),
        }
    }

    #[test]
    fn parsing_never_panics(text in url("raft", PARAMETERS)) {
        if let Err(error) = text.parse::<Config>() {
            prop_assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        }
    }

    #[test]
    fn url_parameters_round_trip(
        members in prop::collection::hash_set("[a-z][a-z0-9-]{0,8}:[1-9][0-9]{0,3}", 1..4),
        ttl in 20u64..100_000, timeout in 1u64..60_000, cluster in "[a-z]{1,9}",
    ) {
        let members: Vec<String> = members.into_iter().collect();
        let url = format!("raft://{}?plaintext=yes&ttl={ttl}ms&timeout={timeout}ms&cluster={cluster}", members.join(","));
        let read = url.parse::<Config>().unwrap();
        prop_assert_eq!(read.servers, members);
        prop_assert_eq!(read.session.ttl, Duration::from_millis(ttl));
        prop_assert_eq!(read.session.timeout, Duration::from_millis(timeout));
        prop_assert_eq!(read.cluster, cluster);
    }
}

#[test]
fn a_ttl_with_fractional_milliseconds_is_refused() {
    let config = |micros| Config::new(["127.0.0.1:7001"]).with_ttl(Duration::from_micros(micros));
    config(20_000).validate().unwrap();
    let error = config(20_999).validate().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig);
    assert!(error.to_string().contains("`ttl` is 20.999ms, but must be a whole number"), "{error}");
}

#[test]
fn a_drift_bound_is_read_and_changes_the_renewals() {
    let config = |drift| format!("raft://[::1]:1?drift={drift}&ttl=2s&profile=wan").parse::<Config>();
    let usual = config("0.01").unwrap().group().timing();
    let large = config("0.35").unwrap().group().timing();
    assert_eq!(large.drift, 0.35);
    assert!(large.renew_every < usual.renew_every);
    for bad in ["1.5", "much"] {
        assert!(config(bad).unwrap_err().to_string().contains("drift is"));
    }
}

#[test]
fn a_full_url_is_read() {
    let url = "raft://h1:1,h2:2,h3:3?ttl=1s&node=2&data=%2Fvar%2Flib%2Fx&profile=lan&cluster=c&listen=0.0.0.0:2\
                   &snapshot_every=50&keep_entries=5&timeout=2m&plaintext=yes";
    let config = url.parse::<Config>().unwrap();
    assert_eq!(config.servers, ["h1:1", "h2:2", "h3:3"]);
    assert_eq!(config.session.ttl, Duration::from_secs(1));
    assert_eq!(config.raft, Profile::Lan.raft());
    let node = config.node.unwrap();
    assert_eq!((node.id, node.data.to_str()), (2, Some("/var/lib/x")));
    assert_eq!((node.snapshot_every, node.keep_entries), (50, 5));
    assert_eq!(config.session.timeout, Duration::from_secs(120));
    assert!(config.plaintext && config.tls.is_none());
}

#[test]
fn member_ids_default_to_the_position_in_the_list() {
    let url = "raft://127.0.0.1:1,4@127.0.0.1:2,127.0.0.1:3?node=4&data=x&join=yes&replaces=2";
    let config = url.parse::<Config>().unwrap();
    let ids: Vec<_> = config.by_id().into_iter().collect();
    let address = |port| format!("127.0.0.1:{port}");
    assert_eq!(ids, [(1, address(1)), (3, address(3)), (4, address(2))]);
    assert_eq!(config.node.unwrap().join, Join::Replace(2));
}

#[test]
fn tls_files_are_percent_decoded() {
    let url = "rafts://h1:1?ca=/c.pem&cert=%2Fx%20y+.pem&key=/k.pem";
    let tls = url.parse::<Config>().unwrap().tls.unwrap();
    assert_eq!(
        [tls.ca, tls.cert, tls.key].map(|file| file.unwrap().to_string()),
        ["/c.pem", "/x y+.pem", "/k.pem"]
    );
}

#[test]
fn a_config_is_deserialised_from_a_url_or_a_map() {
    let url = serde_json::json!("rafts://h1:1,4@h4:2?node=4&data=/x&profile=wan&ttl=2s&ca=a&cert=b&key=c");
    let map = serde_json::json!({
        "servers": ["h1:1", "4@h4:2"], "node": 4, "data": "/x", "profile": "wan", "ttl": "2s", "ca": "a", "cert": "b", "key": "c"
    });
    for settings in [url, map] {
        let config: Config = serde_json::from_value(settings).unwrap();
        assert_eq!(config.servers, ["h1:1", "4@h4:2"]);
        assert_eq!(config.node, Some(NodeConfig::new(4, "/x")));
        assert_eq!((config.raft, config.session.ttl), (Profile::Wan.raft(), Duration::from_secs(2)));
        assert!(config.tls.is_some());
    }
}

#[test]
fn plaintext_needs_no_opt_in_on_loopback() {
    for url in ["raft://127.0.0.1:1,localhost:2,[::1]:3,127.9.9.9:4", "raft://10.0.0.1:1?plaintext=yes"] {
        url.parse::<Config>().unwrap();
    }
}

#[test]
fn a_url_without_a_node_is_a_client() {
    assert_eq!("raft://[::1]:1".parse::<Config>().unwrap().node, None);
}

#[test]
fn errors_name_the_invalid_parameter() {
    for (url, says) in [
        ("zk://h:1", "does not begin with raft:// or rafts://"),
        ("raft://h1:1", "\"h1:1\" is not a loopback address"),
        ("raft://127.0.0.1:1,[fe80::1]:2", "\"[fe80::1]:2\" is not a loopback address"),
        ("raft://127.0.0.1:1?node=1&data=x&listen=0.0.0.0:1", "\"0.0.0.0:1\" is not a loopback address"),
        ("raft://localhost.evil.org:1", "`plaintext=yes` if the network is trusted"),
        ("raft://h1:1?plaintext=maybe", "plaintext is \"maybe\": expected `yes` or `no`"),
        ("raft://h1:1?ca=x", "use rafts:// instead of raft://"),
        ("rafts://h1:1?plaintext=yes", "`plaintext=yes` conflicts with `rafts://`"),
        ("rafts://h1:1", "`ca` is missing"),
        ("rafts://h1:1?ca=x&key=z", "`cert` is missing"),
        ("rafts://h1:1?ca=x&cert=y", "`key` is missing"),
        ("rafts://h1:1?ca=x&cert=y&key=z&cluster=a.b", "invalid `cluster` \"a.b\": with TLS"),
        ("raft://", "no server is specified"),
        ("raft://h1", "expected host:port"),
        ("raft://h1:0", "expected host:port"),
        ("raft://h1:1,h1:1", "twice"),
        ("raft://[::1]:1?node=1&data=x&listen=7001", "invalid `listen` \"7001\": use `host:port`"),
        ("raft://[::1]:1?node=2&data=x", "`node=2` is not in the member list"),
        ("raft://7@[::1]:1?node=1&data=x", "`node=1` is not in the member list"),
        ("raft://x@[::1]:1", "use `id@host:port`"),
        ("raft://0@[::1]:1", "use `id@host:port`"),
        ("raft://[::1]:1,1@[::1]:2", "`servers` has the id 1 twice"),
        ("raft://3@[::1]:1,4@[::1]:1", "twice: use a unique address per member"),
        ("raft://4@10.0.0.1:1", "is not a loopback address"),
        ("raft://[::1]:1?node=1&data=x&join=yes", "add a member of the existing group"),
        ("raft://[::1]:1,[::1]:2?node=1&data=x&join=maybe", "use `yes`, `wait` or `no`"),
        ("raft://[::1]:1,[::1]:2?node=1&data=x&replaces=2", "requires `join=yes`"),
        ("raft://[::1]:1,[::1]:2?node=1&data=x&join=yes&replaces=1", "new member needs a new id"),
        ("raft://h1:1?node=1", "`data` is missing"),
        ("raft://h1:1?data=x", "`data` requires `node`"),
        ("raft://h1:1?nod=1&data=x", "unknown parameter \"nod\""),
        ("raft://h1:1?node=1&data=x&jion=yes&replaces=2", "unknown parameter \"jion\""),
        ("raft://h1:1?node=one", "expected a whole number"),
        ("raft://h1:1?ttl=5", "ttl is \"5\""),
        ("raft://h1:1?ttl=1ms", "ttl is 1ms"),
        ("raft://h1:1?profile=slow", "use `lan`, `fast`, `default` or `wan`"),
        ("raft://h1:1?colour=red", "expected one of node"),
        ("raft://h1:1?cluster=", "`cluster` has 0 bytes"),
        ("raft://h1:1?node=1&data=x&snapshot_every=0", "`snapshot_every` is 0"),
    ] {
        let error = url.parse::<Config>().unwrap_err().to_string();
        assert!(error.starts_with("raft: ") && error.contains(says), "{url}: {error}");
    }
}

#[test]
fn a_short_ttl_without_a_profile_still_survives_a_failover() {
    for ttl in ["600ms", "1s", "3s", "4s", "10s"] {
        let config: Config = format!("raft://[::1]:1?ttl={ttl}").parse().unwrap();
        assert!(config.survives_failover(), "{}", config.failover_summary());
    }
}

#[test]
fn every_profile_is_valid() {
    for profile in [Profile::Lan, Profile::Fast, Profile::Default, Profile::Wan] {
        Config::new(["[::1]:1"]).with_profile(profile).validate().unwrap();
    }
}

#[test]
fn sessions_survive_a_failover_with_every_profile_but_lan() {
    let config = |profile| Config::new(["[::1]:1", "[::1]:2", "[::1]:3"]).with_profile(profile);
    for profile in [Profile::Fast, Profile::Default, Profile::Wan] {
        assert!(config(profile).survives_failover(), "{}", config(profile).failover_summary());
    }
    let lan = config(Profile::Lan);
    assert!(!lan.survives_failover());
    assert_eq!(
        lan.failover_summary(),
        "sessions with a TTL of 100ms, renewed every 20ms, do not survive a crash of the Raft leader: they stay valid \
         for at least 70ms, and a failover takes up to 90ms (raise `ttl` if they should survive)"
    );
    assert!(lan.with_ttl(Duration::from_millis(200)).survives_failover());
}

#[test]
fn a_group_of_one_or_two_members_does_not_claim_to_survive_a_crash() {
    for servers in [&["[::1]:1"][..], &["[::1]:1", "[::1]:2"]] {
        let summary = Config::new(servers.iter().copied()).failover_summary();
        assert!(!summary.contains("survive") && summary.contains("while any member is down"), "{summary}");
    }
}

/// With the profile `fast` a crashed leader is replaced within a second, even if the Raft leader crashed with it.
#[test]
fn a_failover_of_raft_and_a_session_fit_into_a_second() {
    assert!(Profile::Fast.raft().failover() + Profile::Fast.ttl() < Duration::from_secs(1));
}

#[test]
fn session_timings_are_valid_for_every_ttl_and_drift() {
    for millis in [20, 100, 500, 5_000, 86_400_000] {
        for drift in [0.0, 0.01, 0.3] {
            let mut config = Config::new(["[::1]:1"]).with_ttl(Duration::from_millis(millis));
            config.session.drift = drift;
            config.group().timing().validate(0).unwrap();
        }
    }
}
