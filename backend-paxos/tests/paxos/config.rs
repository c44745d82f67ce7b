//! Parsing and validation of URLs.

use std::time::Duration;

use election_core::ErrorKind;
use election_paxos::{Config, MAX_TTL};

#[test]
fn a_full_url_is_read() {
    let url = "paxos://h1:1,4@h2:2?node=4&listen=0.0.0.0:2&epoch=3&cluster=c&heartbeat=100ms&ttl=5s&drift=0.02\
               &margin=10ms&timeout=2m&plaintext=yes";
    let config = url.parse::<Config>().unwrap();
    assert_eq!(config.servers, ["h1:1", "4@h2:2"]);
    let node = config.node.unwrap();
    assert_eq!((node.id, node.listen.as_deref(), node.epoch), (4, Some("0.0.0.0:2"), 3));
    assert_eq!((&*config.cluster, config.plaintext), ("c", true));
    assert_eq!(
        (config.heartbeat, config.session.timeout),
        (Duration::from_millis(100), Duration::from_secs(120))
    );
    let session = config.session;
    assert_eq!(
        (session.ttl, session.drift, session.margin),
        (MAX_TTL, 0.02, Some(Duration::from_millis(10)))
    );
}

#[test]
fn a_profile_sets_the_timings_that_the_url_does_not_give() {
    let timings = |query: &str| {
        let config = format!("paxos://[::1]:1?{query}").parse::<Config>().unwrap();
        (config.heartbeat.as_millis(), config.session.ttl.as_millis())
    };
    assert_eq!(timings("cluster=c"), (200, 2000));
    assert_eq!(timings("profile=fast"), (30, 600));
    assert_eq!(timings("ttl=1s&profile=fast"), (30, 1000));
}

#[test]
fn a_bad_url_is_refused_with_a_remedy() {
    for (url, says) in [
        ("paxos://[::1]:1?ttl=5001ms", "`ttl` is 5.001s: it must be at most 5s"),
        ("paxos://[::1]:1?heartbeat=1ms", "`heartbeat` is 1ms: it must be 2ms to 500ms"),
        ("paxos://[::1]:1?heartbeat=1s", "`heartbeat` is 1s: it must be 2ms to 500ms"),
        ("paxos://[::1]:1?node=1&epoch=300000", "`epoch` is 300000: it must be at most 262143"),
        ("paxos://[::1]:1?profile=wan", "`profile` is \"wan\": use `fast` or `default`"),
        ("paxos://[::1]:1?epoch=1", "`epoch` requires `node`"),
        ("paxos://[::1]:1?nod=1&epoch=1", "unknown parameter \"nod\""),
        ("paxos://[::1]:1?node=2", "`node=2` is not in the member list"),
        ("paxos://[::1]:1?node=1&data=/var/lib/x", "unknown parameter \"data\": expected one of node, "),
        ("paxos://[::1]:1?ca=ca.pem", "use paxos+tls:// instead of paxos://"),
        ("paxos://h1:1", "`paxos://` does not encrypt traffic: use `paxos+tls://"),
        ("paxos://", "as in paxos://host1:port"),
        ("raft://[::1]:1", "does not begin with paxos:// or paxos+tls://"),
    ] {
        let error = url.parse::<Config>().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{url}");
        assert!(
            error.to_string().starts_with("paxos: ") && error.to_string().contains(says),
            "{url}: {error}"
        );
    }
}
