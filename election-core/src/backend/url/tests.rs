use proptest::prelude::*;
use serde::{Deserialize, Deserializer};
use serde_json::json;

use super::*;
use crate::error::ErrorKind;
use crate::session::credential::Source;
use crate::session::options::SessionOptionsExt;

const SYNTAX: Syntax = Syntax::new("test", &["kv"]).with_tls_scheme("kvs").with_default_port(7).with_login();

#[derive(Debug)]
struct Config {
    servers: Vec<String>,
    user: Option<String>,
    password: Option<Credential>,
    tls: Option<TlsOptions>,
    session: SessionOptions,
    root: Option<String>,
}

impl FromStr for Config {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        SYNTAX.parse(text, |url| {
            let mut session = SessionOptions::new(Duration::from_secs(5), Duration::from_secs(3));
            url.read_session(&mut session)?;
            session.validate()?;
            Ok(Self {
                servers: SYNTAX.addresses(&url.servers())?.iter().map(Address::to_string).collect(),
                user: url.take("user")?,
                password: url.secret("password", "password_file")?,
                tls: url.tls()?,
                session,
                root: url.take("root")?,
            })
        })
    }
}

impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        SYNTAX.deserialize(deserializer)
    }
}

fn password(config: &Config) -> &[u8] {
    let Some(Credential(Source::Memory(password))) = &config.password else { panic!("{config:?}") };
    secrecy::ExposeSecret::expose_secret(password)
}

#[test]
fn a_url_has_servers_a_login_and_parameters() {
    let config: Config =
        "kv://me:p@s/s:%3F@a,b:1,[::1],[fe80::1%eth0]:2/?ttl=1s&ttl=2s&root=/a%20b".parse().unwrap();
    assert_eq!(config.servers, ["a:7", "b:1", "[::1]:7", "[fe80::1%eth0]:2"]);
    assert_eq!((config.user.as_deref(), password(&config)), (Some("me"), &b"p@s/s:?"[..]));
    assert_eq!((config.session.ttl, config.root.as_deref()), (Duration::from_secs(2), Some("/a b")));
    assert!(config.tls.is_none());
}

#[test]
fn an_invalid_url_gets_a_remedy_and_shows_no_secret() {
    for (url, reason) in [
        ("me:hush@h", "does not begin with kv:// or kvs://"),
        ("kv://", "no server is specified"),
        ("kv://me:hush", "the server \"me:…\" has an invalid port"),
        ("kv://me:hush?@h", "write %3F"),
        ("kv://me:1?hush=x@h", "write %3F"),
        ("kv://me:hush%ff@h", "password is not percent-encoded"),
        ("kv://me:hush@h?password_file=f", "both `password` and `password_file`"),
        ("kv://h:0", "invalid port"),
        ("kv://::1", "[IPv6 address]:port"),
        ("kv://[h]:1", "invalid host"),
        ("kv://h1,kv://h2", "repeats its scheme"),
        ("kv://h/app", "use `?root=/app`"),
        ("kv://h?ca=f", "use kvs:// instead of kv://"),
        ("kvs://h?key=-----BEGIN%20hush", "`key` is not a path"),
        ("kv://h?timeout=0s", "timeout is 0ns: expected 1ms to 3600s"),
        (
            "kv://h?tll=hush",
            "unknown parameter \"tll\": expected one of ttl, timeout, drift, margin, lock_dir, lock_linger, accept_data_loss, session_file, user",
        ),
    ] {
        let error = url.parse::<Config>().unwrap_err();
        let text = format!("{error} {error:?}");
        assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        assert!(error.to_string().contains(reason) && !text.contains("hush"), "{url}: {text}");
    }
}

#[test]
fn serde_takes_a_url_a_map_or_both() {
    let expected =
        format!("{:?}", "kvs://me:a%26b@a,b:1?ca=/ca.pem&drift=0.02&ttl=2s".parse::<Config>().unwrap());
    for value in [
        json!("kvs://me:a%26b@a,b:1?ttl=2s&drift=0.02&ca=/ca.pem"),
        json!({"servers": ["a", "b:1"], "user": "me", "password": "a&b", "ca": "/ca.pem", "drift": 0.02, "ttl": "2s"}),
        json!({"url": "kvs://me:old@a,b:1?ttl=9s&ca=/ca.pem", "password": "a&b", "drift": "0.02", "ttl": "2s", "root": null}),
    ] {
        let config: Config = serde_json::from_value(value).unwrap();
        assert_eq!((&format!("{config:?}"), password(&config)), (&expected, &b"a&b"[..]));
    }
    for (value, reason) in [
        (json!({"servers": "a", "ttl": 5}), "ttl is \"5\": expected a number with a unit"),
        (json!({"servers": "a", "tll": "5s"}), "unknown parameter \"tll\""),
        (json!(7), "expected a URL that begins with kv://"),
    ] {
        let error = serde_json::from_value::<Config>(value).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn a_session_file_from_a_map_holds_a_url_with_the_same_settings() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("session");
    let config: Config =
        serde_json::from_value(json!({"servers": ["a"], "root": "/r", "session_file": path})).unwrap();
    assert_eq!(config.session.file, Some(SessionFile::new(path, "kv://?root=/r&servers=a").unwrap()));
}

proptest! {
    #[test]
    fn parsing_never_panics(rest in "[a-c:@/?&=%,\\[\\]0-9é]{0,24}", any: String) {
        let _ = (format!("kv://{rest}").parse::<Config>(), any.parse::<Config>(), SYNTAX.address(&any));
    }
}
