//! Fuzzes the URL parsers of all backends, without connecting to any service.

use std::fmt::Debug;
use std::hash::{DefaultHasher, Hasher};
use std::str::FromStr;

use election::{Error, ErrorKind, Result, etcd, kubernetes, paxos, postgres, raft, redis, s3, zk};

const SEEDS: &[&str] = &[
    "etcd://h1,[::1]:2379?root=/a%20b&ttl=10s&timeout=1m30s&drift=0.01&margin=100ms",
    "etcds://app@h1?password_file=p&ca=a&cert=b&key=c&domain=example.org",
    "zk://app:secret@h1:2181,h2?root=/a/b&ttl=10s",
    "postgres://app:secret@h1:5432,[::1]/db?schema=s&create=yes&listen=no&poll=100ms&max_ttl=1m",
    "postgresql://?host=h1&hostaddr=10.0.0.1&port=1&sslmode=verify-full&sslrootcert=a&connect_timeout=5",
    "kubernetes://?namespace=jobs&kubeconfig=k&context=c&pod=web-0",
    "kubernetes://h1:6443?token_file=t&ca=a",
    "raft://1@h1:7001,4@h4:7001?node=4&data=d&join=yes&replaces=2&plaintext=yes&snapshot_every=100",
    "rafts://127.0.0.1:7001,[::1]:7002,h3:7003?node=1&data=d&epoch=1&profile=lan&ca=a&cert=b&key=c",
    "redis://app:secret@h1:6379/2?root=a:b&replicas=yes&poll=1s&max_ttl=30s",
    "redis://%2Frun%2Fredis.sock?db=1&protocol=3",
    "rediss://secret@h1?ca=a&cert=b&key=c",
    "s3://key:secret@bucket/a/b?endpoint=http://h1:9000&region=eu-west-1&poll=1s",
    "s3://?bucket=b&prefix=p&endpoint=https://h1&ca=a",
    "paxos://127.0.0.1:7001?node=1&listen=127.0.0.1:7002&heartbeat=50ms",
    "paxos+tls://h1:7001,h2:7001,h3:7001?cluster=c&profile=fast&ca=a&cert=b&key=c",
];

/// A URL is accepted, or refused as invalid. If a password is added, neither the error nor `Debug` shows it.
pub fn check(input: &[u8]) {
    let Ok(url) = str::from_utf8(input) else { return };
    // The fuzzer would learn a constant password, and put it where it may be quoted.
    let mut hasher = DefaultHasher::new();
    hasher.write(input);
    let password = format!("{:020}", hasher.finish());
    let as_login = url.replacen("://", &format!("://app:{password}@"), 1);
    let as_parameter = format!("{url}{}password={password}", if url.contains('?') { '&' } else { '?' });
    for url in [url, as_login.as_str(), as_parameter.as_str()] {
        for parsed in parse(url) {
            let shown = parsed.unwrap_or_else(|error| {
                assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{url:?}: {error}");
                format!("{error} {error:?}")
            });
            assert!(!shown.contains(&password), "the password of {url:?} is in: {shown}");
        }
    }
}

/// Each backend's configuration, as `Debug` shows it.
fn parse(url: &str) -> [Result<String>; 8] {
    fn show<C: FromStr<Err = Error> + Debug>(url: &str) -> Result<String> {
        url.parse::<C>().map(|config| format!("{config:?}"))
    }
    [
        show::<etcd::Config>(url),
        show::<kubernetes::Config>(url),
        show::<paxos::Config>(url),
        show::<postgres::Config>(url),
        show::<raft::Config>(url),
        show::<redis::Config>(url),
        show::<s3::Config>(url),
        show::<zk::Config>(url),
    ]
}

/// Valid URLs of each backend.
pub fn seeds() -> Vec<Vec<u8>> {
    SEEDS.iter().map(|url| url.as_bytes().to_vec()).collect()
}

#[test]
fn the_seeds_are_valid_and_pass() {
    for url in SEEDS {
        let parsed = parse(url);
        assert!(parsed.iter().any(|it| it.is_ok()), "{url}: {parsed:?}");
        check(url.as_bytes());
    }
}
