use election_core::{Coordinator, ErrorKind};

use super::*;

#[test]
fn the_defaults_are_valid_and_the_ttl_is_rounded_up_to_seconds() {
    Config::default().validate().unwrap();
    for (ttl, seconds) in [("1200ms", 2), ("1ms", 1)] {
        assert_eq!(
            format!("etcd://h?ttl={ttl}").parse::<Config>().unwrap().requested_ttl().as_secs(),
            seconds
        );
    }
}

#[test]
fn errors_name_the_setting_that_is_out_of_range() {
    let with = |change: fn(&mut Config)| {
        let mut config = Config::default();
        change(&mut config);
        config
    };
    for (bad, says) in [
        (with(|it| it.root = "/election/".into()), "`root` is"),
        (with(|it| it.root = "a\nb".into()), "`root` is"),
        (with(|it| it.session.ttl = Duration::ZERO), "ttl is"),
        (with(|it| it.session.ttl = Duration::MAX), "ttl is"),
        (with(|it| it.session.timeout = Duration::ZERO), "timeout is"),
        (with(|it| it.session.drift = 1.5), "drift is"),
        (with(|it| it.session.margin = Some(Duration::from_secs(4))), "these timings"),
        (with(|it| it.password = Some(Credential::new("secret"))), "the user name is empty"),
    ] {
        let error = bad.validate().unwrap_err();
        assert!(error.to_string().contains(says), "{error}");
    }
}

#[tokio::test]
async fn parses_hosts_credentials_and_parameters() {
    let url = "etcd://us%40er:p%2Bw+@h1:2380,h2,[::1]:1/?ttl=1500ms&root=/prod%2Felection&drift=0.05";
    let config: Config = url.parse().unwrap();
    let servers: Vec<_> =
        SYNTAX.addresses(&config.servers).unwrap().iter().map(ToString::to_string).collect();
    assert_eq!(servers, ["h1:2380", "h2:2379", "[::1]:1"]);
    assert_eq!(config.user.as_deref(), Some("us@er"));
    let password = election_core::backend::Credentials::new(config.password.as_ref(), None, |secrets| {
        secrets.password.as_ref().unwrap().text().map(str::to_owned)
    });
    assert_eq!(*password.load().await.unwrap(), "p+w+");
    assert_eq!(config.session.ttl, Duration::from_millis(1500));
    assert_eq!(config.root, "/prod/election");
    assert!(!format!("{config:?}").contains("p+w"), "{config:?}");
}

#[test]
fn parses_tls_parameters() {
    let config: Config = "etcds://h?ca=/c.pem&cert=/e.pem&key=/k.pem&domain=etcd".parse().unwrap();
    let tls = config.tls.unwrap();
    assert_eq!(
        [tls.ca, tls.cert, tls.key].map(|file| file.unwrap().to_string()),
        ["/c.pem", "/e.pem", "/k.pem"]
    );
    assert_eq!(config.domain.as_deref(), Some("etcd"));
}

#[test]
fn a_map_has_the_settings_of_a_url() {
    let map = r#"{"servers": ["a", "b:1"], "user": "me", "password_file": "/p", "ca": "/c", "root": "/r"}"#;
    let url = r#""etcds://me@a,b:1?password_file=/p&ca=/c&root=/r""#;
    let [map, url] = [map, url].map(|json| serde_json::from_str::<Config>(json).unwrap());
    assert_eq!(format!("{map:?}"), format!("{url:?}"));
}

#[tokio::test]
async fn url_errors_name_the_problem_and_hide_the_password() {
    for (url, says) in [
        ("etcd://h?tll=5s", "unknown parameter \"tll\""),
        ("etcds://h?cacert=/x", "unknown parameter \"cacert\""),
        ("etcd://h?ttl=5", "ttl is \"5\": expected a number with a unit"),
        ("etcd://h?ttl=-1s", "ttl is \"-1s\""),
        ("etcd://h?ttl=0s", "ttl is 0ns"),
        ("etcd://h?timeout=99999999999999999999s", "timeout is"),
        ("etcd://h?drift=fast", "drift is \"fast\""),
        ("etcd://", "no server is specified"),
        ("etcd://h1,:1,h2", "an invalid host"),
        ("etcd://h:port", "an invalid port"),
        ("etcd://h:0", "an invalid port"),
        ("etcd://[::1", "an invalid host"),
        ("etcd://[::1]2379", "an invalid host"),
        ("etcd://h%zz", "invalid host"),
        ("etcd://h1,etcd://h2", "write it once"),
        ("etcd://h/election", "use `?root=/election`"),
        ("etcd://h?ca=/x", "use etcds://"),
        ("etcd://h?domain=x", "`domain` requires TLS"),
        ("etcds://h", "requires `ca=FILE`"),
        ("etcds://h?ca=/x&cert=/y", "key is missing"),
        ("etcd://hunter2@h", "a user without a password"),
        ("etcd://u@h?password_file=/nowhere", "/nowhere"),
        ("etcd://u:hunter2%ff@h", "password is not percent-encoded"),
        ("etcd://:hunter2@h", "the user name is empty"),
        ("etcd://u:hunter2@h?x=hunter2", "unknown parameter \"x\""),
    ] {
        let error = async { Coordinator::connect(url.parse::<Config>()?).await }.await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{url}");
        assert!(error.to_string().starts_with("etcd: "), "{url}: {error}");
        assert!(error.to_string().contains(says), "{url}: {error}");
        assert!(!format!("{error} {error:?}").contains("hunter2"), "{error:?}");
    }
}
