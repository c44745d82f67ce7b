use election_core::Kind;

use super::*;

#[test]
fn a_url_sets_our_settings_and_those_of_the_connection() {
    let url = "postgres://me:s%3Fcret@a,b:6432,[::1],%2Frun%2Fpostgresql/shop?ttl=30s&schema=lead&create=yes&application_name=a%20b";
    let config = Config::parse(url).unwrap();
    let servers = [("a", 5432), ("b", 6432), ("::1", 5432), ("/run/postgresql", 5432)];
    assert_eq!(config.servers, servers.map(|(host, port)| (host.to_owned(), port)));
    let connection = &config.connection;
    assert_eq!((connection.get_user(), connection.get_dbname()), (Some("me"), Some("shop")));
    assert_eq!(connection.get_password(), Some(&b"s?cret"[..]));
    assert_eq!(connection.get_application_name(), Some("a b"));
    assert!(config.create && config.tls.is_none() && !format!("{config:?}").contains("cret"));
    let migration = config.migration().unwrap();
    assert!(
        migration.contains("\"lead\".sessions") && migration.contains(" 30000 ") && !migration.contains('@')
    );
}

#[test]
fn an_invalid_url_is_rejected_with_a_reason_and_without_the_password() {
    for (rest, reason) in [
        ("", "server address"),
        ("h:0", "server address"),
        ("h?tll=5s", "unknown option `tll`"),
        ("h?ttl=5", "unit"),
        ("h?ttl=5s&max_ttl=4s", "max_ttl is 4s"),
        ("h?poll=6s", "poll is 6s"),
        ("h?margin=2s", "lose leadership"),
        ("h?schema=a%22b", "schema is"),
        ("h?create=true", "yes or no"),
        ("h?host=other", "list the servers"),
        ("h?sslmode=require", "sslrootcert=FILE"),
        ("h?sslmode=prefer", "sslrootcert=FILE"),
        ("h?sslmode=disable&sslrootcert=ca.pem", "sslrootcert=FILE"),
        ("h?sslrootcert=missing.pem", "missing.pem"),
    ] {
        let error = Config::parse(&format!("postgres://me:secret@{rest}")).unwrap_err();
        let text = error.to_string();
        assert_eq!(error.kind(), Kind::InvalidConfig);
        assert!(text.contains(reason) && !text.contains("secret"), "{rest}: {text}");
    }
    assert!(!Config::parse("postgres://me:secret/db").unwrap_err().to_string().contains("secret"));
}
