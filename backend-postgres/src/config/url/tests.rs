use election_core::{Coordinator, ErrorKind};

use super::*;

#[cfg(unix)]
#[test]
fn a_url_sets_our_settings_and_those_of_the_connection() {
    let url = "postgres://me:s%3Fcret@a,b:6432,[::1],%2Frun%2Fpostgresql/shop?ttl=30s&schema=lead&create=yes&application_name=a%20b";
    let config = url.parse::<Config>().unwrap();
    let servers = [("a", 5432), ("b", 6432), ("::1", 5432), ("/run/postgresql", 5432)];
    assert_eq!(
        SYNTAX.addresses(&config.servers).unwrap().iter().map(|it| (&*it.host, it.port)).collect::<Vec<_>>(),
        servers
    );
    let connection = &config.connection;
    assert_eq!((config.user.as_deref(), connection.get_dbname()), (Some("me"), Some("shop")));
    assert!(config.password.is_some());
    assert_eq!(connection.get_application_name(), Some("a b"));
    assert!(config.create && config.tls.is_none() && !format!("{config:?}").contains("cret"));
    let migration = config.migration().unwrap();
    assert!(
        migration.contains("\"lead\".sessions") && migration.contains(" 30000 ") && !migration.contains('@')
    );
}

#[tokio::test]
async fn an_invalid_url_is_rejected_with_a_reason_and_without_the_password() {
    for (rest, reason) in [
        ("h:0", "invalid port"),
        ("h?tll=5s", "unknown option `tll` in the URL: write `ttl`"),
        ("h?sslMode=require", "write `sslmode`"),
        ("h?shcema=app", "write `schema`"),
        ("h?ttl=5", "unit"),
        ("h?ttl=5s&max_ttl=4s", "max_ttl is 4s"),
        ("h?poll=6s", "poll is 6s"),
        ("h?margin=2s", "one failed renewal"),
        ("h?schema=a%22b", "`schema` is"),
        ("h?create=1", "`yes` or `no`"),
        ("h?host=a,b,c&port=1,2", "2 ports are given for 3 hosts"),
        ("a,b?hostaddr=127.0.0.1", "1 addresses for 2 hosts"),
        ("fe80::1:2", "invalid host"),
        ("h?sslmode=", "use one of disable, allow"),
        ("h?sslmode=disable&ca=ca.pem", "`ca` requires TLS"),
        ("h?sslmode=require&sslrootcert=system", "requires `sslmode=verify-full`"),
        ("h?sslnegotiation=direct", "requires `sslmode=require`"),
        ("h?sslrootcert=ca.pem&sslcrl=crl.pem", "revocation lists are not supported"),
        ("h?gssencmode=require", "GSSAPI is not supported"),
        ("h?require_auth=scram-sha-256", "require_auth is"),
        ("h?requirepeer=postgres", "requirepeer is"),
        ("h?target_session_attrs=standby", "needs the primary"),
        ("h?connect_timeout=soon", "connect_timeout is \"soon\""),
        ("h?password=top&secret", "write %26"),
        ("h?schema=app&password=top&secret=1", "what follows the password"),
        ("h?schema=app&sslpassword=top&secret=1", "what follows the password"),
        ("h?ssl-mod=verify-full", "write `sslmode`"),
        ("h?ssl_root_cert=ca.pem", "write `sslrootcert`"),
        ("h?password=top&ttl=5s&tll=5s", "unknown option `tll`"),
        ("h?password_file=file", "remove one of them"),
        ("h?schema=app&pgbouncer=true", "Prisma's `schema`"),
        ("h?ssl-mode=strict", "use one of disable, allow"),
        ("h?sslrootcert=missing.pem", "missing.pem"),
    ] {
        let connect =
            async { Coordinator::connect(format!("postgres://me:secret@{rest}").parse::<Config>()?).await };
        let error = connect.await.unwrap_err();
        let text = error.to_string();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        assert!(text.contains(reason) && !text.contains("secret"), "{rest}: {text}");
    }
    assert!(!"postgres://me:secret/db".parse::<Config>().unwrap_err().to_string().contains("secret"));
}

#[tokio::test]
async fn a_url_without_a_host_means_the_local_socket_and_the_default_has_no_server() {
    let config: Config = "postgres://:6000/shop?host=".parse().unwrap();
    assert_eq!(config.servers, [format!("{}:6000", crate::libpq::DEFAULT_HOST)]);
    let error = Coordinator::connect(Config::default()).await.unwrap_err();
    assert!(error.to_string().contains("no server is specified"), "{error}");
}

#[cfg(windows)]
#[tokio::test]
async fn windows_refuses_a_socket_and_has_the_files_of_libpq_in_appdata() {
    let connect = async { Coordinator::connect("postgres://me@%2Frun%2Fpg/shop".parse::<Config>()?).await };
    assert_eq!(connect.await.unwrap_err().kind(), ErrorKind::InvalidConfig);
    let error = "postgres://?service=none".parse::<Config>().unwrap_err().to_string();
    assert!(error.contains(r"Roaming\\postgresql\\.pg_service.conf"), "{error}");
}

#[cfg(unix)]
#[test]
fn a_map_has_the_settings_of_a_url() {
    let map =
        r#"{"servers": ["a", "/run/pg:6432"], "user": "me", "dbname": "shop", "ttl": "30s", "create": true}"#;
    let url = r#""postgres://me@a,%2Frun%2Fpg:6432/shop?ttl=30s&create=yes""#;
    let [map, url] = [map, url].map(|json| serde_json::from_str::<Config>(json).unwrap());
    assert_eq!(format!("{map:?}"), format!("{url:?}"));
}
