use election_core::ErrorKind;

use super::*;

#[test]
fn the_scheme_alone_is_a_url() {
    let config = Config::from_str("kubernetes://").unwrap();
    assert_eq!((config.session.ttl, config.namespace, config.label), (Duration::from_secs(15), None, false));
    assert!(config.servers.is_empty());
}

#[test]
fn every_parameter_is_read() {
    let config = Config::from_str(
        "kubernetes://h1:6443,[::1]:443/?namespace=jobs&ttl=3s&timeout=1s&label=yes&pod=a-0&kubeconfig=/a%20b&context=admin@prod\
         &drift=0.02&margin=10ms&token_file=/token&cert=/cert&key=/key",
    )
    .unwrap();
    assert_eq!(config.servers, ["h1:6443", "[::1]:443"]);
    assert_eq!([config.namespace.as_deref(), config.pod.as_deref()], [Some("jobs"), Some("a-0")]);
    assert_eq!(
        (config.kubeconfig.clone(), config.context.as_deref()),
        (Some("/a b".into()), Some("admin@prod"))
    );
    assert_eq!((config.session.timeout, config.label), (Duration::from_secs(1), true));
    let TlsOptions { ca, cert, key, .. } = config.tls.clone().unwrap();
    let files = [config.token.clone(), ca, cert, key].map(|file| file.map(|file| file.to_string()));
    assert_eq!(files, [Some("/token".into()), None, Some("/cert".into()), Some("/key".into())]);
    let Timing { ttl, drift, margin, .. } = config.timing();
    assert_eq!((ttl, drift, margin), (Duration::from_secs(3), 0.02, Duration::from_millis(10)));
}

#[test]
fn a_map_has_the_names_of_the_url() {
    let map = serde_json::json!({ "servers": ["h:1"], "context": "admin@prod", "label": true, "ttl": "3s" });
    let config: Config = serde_json::from_value(map).unwrap();
    assert_eq!(config.servers, ["h:1"]);
    assert_eq!((config.context.as_deref(), config.label), (Some("admin@prod"), true));
    assert_eq!(config.session.ttl, Duration::from_secs(3));
}

#[test]
fn an_invalid_url_is_rejected_with_a_reason() {
    for (url, says) in [
        ("k8s://", "does not begin with kubernetes://"),
        ("kubernetes://jobs", "?namespace=NAME"),
        ("kubernetes://user:secret@h:1", "Credentials belong in a kubeconfig"),
        ("kubernetes://secret@h:1", "Credentials belong in a kubeconfig"),
        ("kubernetes://user:1/secret@h:1", "Credentials belong in a kubeconfig"),
        ("kubernetes://user:1?secret@h:1", "Credentials belong in a kubeconfig"),
        ("kubernetes://user:secret=@h:1", "Credentials belong in a kubeconfig"),
        ("kubernetes://?cert=/cert", "key is missing"),
        ("kubernetes://h:1/jobs", "a server address is invalid"),
        ("kubernetes://?namespace=", "`namespace` is \"\""),
        ("kubernetes://?namespace=a/../b", "`namespace` is \"a/../b\""),
        ("kubernetes://?pod=A", "`pod` is \"A\""),
        ("kubernetes://?ttl=15", "with a unit"),
        ("kubernetes://?ttl=1ms", "ttl is 1ms"),
        ("kubernetes://?timeout=0s", "timeout is 0ns"),
        ("kubernetes://?label=role", "`yes` or `no`"),
        ("kubernetes://h:1?cert=/x&kye=/y", "unknown parameter \"kye\""),
        ("kubernetes://?token=secret", "unknown parameter \"token\""),
    ] {
        let error = Config::from_str(url).unwrap_err();
        let text = error.to_string();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{text}");
        assert!(
            text.starts_with("kubernetes: ") && text.contains(says) && !text.contains("secret"),
            "{text}"
        );
    }
}
