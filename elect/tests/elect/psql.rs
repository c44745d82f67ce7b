//! Checks that `elect` interprets a PostgreSQL URL as `psql` does, given the same environment and files.
//!
//! Each row of a table has three columns: the expected outcome, the environment variables and the URL.
//!
//! The outcomes `tls`, `plain` and `fails` apply to both programs. If they connect, they must also agree on
//! the user, the database, the client certificate and the TLS version. `retries` means that `psql` fails
//! while `elect` waits for the server to change. `refused` means that only `psql` connects.

use std::{
    env,
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    process::Output,
};

use anyhow::{Context, Result, ensure};
use election_core::backend::url::encode;
use tempfile::TempDir;
use testkit::{
    need::{self},
    postgres::{Postgres, PostgresOptions},
    tls::Certificates,
    within,
};
use tokio::process::Command;

use crate::support::{ELECT, PATIENCE};

const WARNING: &str = "the server is not verified";

struct Site {
    postgres: Postgres,
    /// The certificates' directory is also the working directory, and contains the files that
    /// `psql.sh` creates.
    files: Certificates,
    socket: TempDir,
    psql: PathBuf,
}

impl Site {
    /// `certificate` names one of the server certificates in `psql.sh`. With `None`, the server has no TLS.
    async fn start(certificate: Option<&str>) -> Result<Self> {
        let files = Certificates::new("certified")?;
        let mut script = Command::new("sh");
        script.args(["-c", include_str!("psql.sh"), "sh", certificate.unwrap_or("named")]);
        let made = script.current_dir(files.folder()).output().await?;
        ensure!(made.status.success(), "SET-UP: {}", String::from_utf8_lossy(&made.stderr));
        // A socket path must be short. This one contains colons, as Cloud SQL's socket paths do.
        let socket = tempfile::Builder::new().prefix("project:region:").tempdir_in("/tmp")?;
        fs::set_permissions(socket.path(), Permissions::from_mode(0o777))?;
        let options = PostgresOptions::default()
            .setting(&format!("unix_socket_directories = '{}'", socket.path().display()))
            .rule("local all all trust")
            .rule("host all app all scram-sha-256")
            .rule("hostssl all certified all cert\nhost all certified all reject")
            .rule("hostnossl all encrypted all reject")
            .rule("hostssl all clear all reject");
        let postgres =
            Postgres::start_with(if certificate.is_some() { options.tls(&files) } else { options }).await?;
        let me = String::from_utf8(Command::new("id").arg("-un").output().await?.stdout)?;
        let roles = ["app", "certified", "encrypted", "clear", "me@azure", me.trim()];
        let roles = roles.iter().filter(|role| **role != "postgres");
        let roles: Vec<_> =
            roles.map(|role| format!("CREATE ROLE \"{role}\" LOGIN SUPERUSER PASSWORD 'se:cret'")).collect();
        postgres.sql(0, &roles.join(";")).await?;
        postgres.sql(0, "CREATE DATABASE shop").await?;
        let psql = need::postgres().context("Postgres is not installed")?.join("psql");
        Ok(Self { postgres, files, socket, psql })
    }

    fn expand(&self, text: &str) -> String {
        let server = &self.postgres.endpoints()[0];
        let socket = self.socket.path().to_string_lossy();
        text.replace("SERVER", server)
            .replace("$port", server.rsplit(':').next().unwrap_or_default())
            .replace("$socket", &socket)
            .replace("$encoded", &encode(&socket).replace('/', "%2F"))
    }

    async fn run(&self, command: &mut Command, variables: &str, name: &str) -> Result<Output> {
        command.env_clear().envs(env::var_os("PATH").map(|path| ("PATH", path))).env("HOME", ".");
        command.env("PGAPPNAME", name).envs(variables.split_whitespace().filter_map(|it| it.split_once('=')));
        Ok(within(name, PATIENCE, command.current_dir(self.files.folder()).kill_on_drop(true).output())
            .await??)
    }

    /// Runs `elect run` with a COMMAND that prints a description of `elect`'s database connections.
    async fn elect(&self, variables: &str, url: &str, name: &str, wait: &str) -> Result<Output> {
        let separator = if url.contains('?') { '&' } else { '?' };
        let mut command = Command::new(ELECT);
        command.args(["--url", &format!("{url}{separator}create=yes&ttl=30s&timeout={wait}")]);
        command.args(["run", "--wait", wait, name, "--", "env", "-i", "HOME=/"]).arg(&self.psql);
        self.run(command.args(["-XAtc", &describe(name), &self.postgres.url()]), variables, name).await
    }

    async fn compare(&self, table: &str) -> Result<()> {
        let mut differences = Vec::new();
        for (i, line) in self.expand(table).lines().filter(|line| !line.trim().is_empty()).enumerate() {
            let columns: Vec<_> = line.split('|').map(str::trim).collect();
            let [expected, variables, url] = columns[..].try_into()?;
            let name = format!("psql-{i}");
            let theirs = self
                .run(Command::new(&self.psql).args(["-XAtwc", &describe(&name), url]), variables, &name)
                .await?;
            let wait = if expected == "retries" { "1s" } else { "50s" };
            let ours = self.elect(variables, url, &format!("elect-{i}"), wait).await?;
            let is_refused = ours.status.code() == Some(125);
            let agree = match expected {
                "fails" => !theirs.status.success() && is_refused,
                "retries" => !theirs.status.success() && !ours.status.success() && !is_refused,
                "refused" => theirs.status.success() && is_refused,
                _ => theirs.stdout.starts_with(expected.as_bytes()) && ours.stdout == theirs.stdout,
            };
            if !agree || String::from_utf8_lossy(&ours.stderr).contains("cret") {
                differences.push(format!("{line}\npsql: {theirs:?}\nelect: {ours:?}"));
            }
        }
        ensure!(differences.is_empty(), "{} lines differ:\n{}", differences.len(), differences.join("\n"));
        Ok(())
    }
}

fn describe(name: &str) -> String {
    format!(
        "SELECT DISTINCT CASE WHEN ssl THEN 'tls' ELSE 'plain' END, version, client_dn, usename, datname, client_addr \
         FROM pg_stat_activity JOIN pg_stat_ssl USING (pid) WHERE application_name = '{name}'"
    )
}

async fn compare(certificate: Option<&str>, table: &str) -> Result<()> {
    let site = Site::start(certificate).await?;
    site.compare(table).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn servers_users_and_passwords() -> Result<()> {
    let table = "
        plain   |                                   | postgresql://postgres@SERVER
        plain   |                                   | postgres://SERVER/shop
        plain   |                                   | postgres://SERVER/other?dbname=shop&user=me@azure
        plain   |                                   | postgres://postgres@/shop?host=$socket&port=$port
        plain   |                                   | postgres://postgres@$encoded:$port/shop
        plain   | PGPORT=$port                      | postgres://postgres@$encoded/shop
        plain   | PGHOST=$socket                    | postgres://postgres@:$port/shop
        plain   | PGSSLMODE=verify-full             | postgres://postgres@nowhere.invalid:$port/shop?host=$socket
        plain   | PGHOST=localhost PGPORT=$port PGUSER=clear PGDATABASE=shop | postgres://
        plain   | PGHOST=nowhere.invalid PGPORT=1 PGUSER=x PGDATABASE=x      | postgres://postgres@SERVER/shop
        plain   |                                   | postgres://postgres@127.0.0.1:1,SERVER/shop?target_session_attrs=primary
        plain   |                                   | postgres://postgres@/shop?host=::1,127.0.0.1&port=1,$port
        plain   | PGHOSTADDR=127.0.0.1              | postgres://postgres@nowhere.invalid:$port/shop
        plain   |                                   | postgres://postgres@SERVER/shop?connect_timeout=10&keepalives_count=3&gssencmode=disable&client_encoding=utf8
        plain   |                                   | postgres://postgres@SERVER/shop?options=-c%20search_path%3Dapp
        fails   | PGOPTIONS=--no_such_setting=1     | postgres://postgres@SERVER/shop
        fails   |                                   | postgres://postgres@SERVER/missing
        plain   | PGPASSWORD=wrong                  | postgres://app:se%3Acret@SERVER/shop
        plain   | PGPASSWORD=se:cret                | postgres://app:@SERVER/shop
        fails   | PGPASSWORD=wrong HOME=known       | postgres://app@localhost:$port/shop
        fails   |                                   | postgres://app@SERVER/shop
        plain   | HOME=known                        | postgres://app@SERVER/shop
        fails   | HOME=known                        | postgres://app@SERVER/postgres
        fails   | HOME=careless                     | postgres://app@SERVER/shop
        plain   | PGPASSFILE=known/.pgpass          | postgres://app@localhost:1,SERVER/shop
        plain   | HOME=known PGDATABASE=other       | postgres://?service=shop&port=$port
        plain   | PGSERVICE=shop PGSERVICEFILE=known/.pg_service.conf | postgres://postgres@:$port
        plain   | PGSERVICE=shop PGSYSCONFDIR=system | postgres://postgres@:$port
        fails   | HOME=known PGSERVICE=missing      | postgres://postgres@SERVER
        fails   | HOME=known PGSERVICE=broken       | postgres://postgres@SERVER
        plain   |                                   | postgres://postgres@SERVER?sslmode=allow
        retries |                                   | postgres://postgres@SERVER?sslmode=require
        retries | PGSSLMODE=verify-full HOME=trusting | postgres://postgres@SERVER
        retries | PGREQUIRESSL=1                    | postgres://postgres@SERVER
        fails   | PGCHANNELBINDING=require          | postgres://app:se%3Acret@SERVER/shop
        fails   | PGGSSENCMODE=require              | postgres://postgres@SERVER
        fails   | PGTARGETSESSIONATTRS=read-only    | postgres://postgres@SERVER
        fails   |                                   | postgres://postgres@SERVER?schema=public
        fails   |                                   | postgres://postgres@SERVER?sslmod=require
    ";
    compare(None, table).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn modes_of_tls() -> Result<()> {
    let table = "
        tls     |                         | postgres://postgres@SERVER
        tls     |                         | postgres://encrypted@SERVER/shop
        plain   |                         | postgres://clear@SERVER/shop?sslmode=prefer
        plain   |                         | postgres://postgres@SERVER?sslmode=allow
        tls     |                         | postgres://encrypted@SERVER/shop?sslmode=allow
        plain   | PGSSLMODE=require       | postgres://postgres@SERVER?sslmode=disable&sslrootcert=ca.pem
        fails   | PGSSLMODE=disable       | postgres://encrypted@SERVER/shop
        tls     |                         | postgres://postgres@SERVER?sslmode=require
        fails   |                         | postgres://clear@SERVER/shop?ssl=true
        fails   | PGSSLMODE=required      | postgres://postgres@SERVER
        fails   |                         | postgres://app:wrong@SERVER/shop
        tls     |                         | postgres://app:se%3Acret@SERVER/shop?sslmode=require&channel_binding=require
        tls     |                         | postgres://postgres@SERVER?ssl_max_protocol_version=TLSv1.2&sslsni=0
        tls     | HOME=trusting           | postgres://postgres@SERVER?sslmode=require
        fails   | HOME=distrusting        | postgres://postgres@SERVER?sslmode=require
        plain   | HOME=distrusting        | postgres://postgres@SERVER
        fails   | PGSSLMODE=verify-full   | postgres://postgres@SERVER
        fails   |                         | postgres://postgres@SERVER?sslmode=verify-ca
        tls     | PGSSLMODE=verify-full HOME=trusting | postgres://postgres@SERVER
        tls     | PGSSLROOTCERT=ca.pem    | postgres://postgres@a.db.test:$port?hostaddr=127.0.0.1&sslmode=verify-full
        fails   | PGSSLROOTCERT=ca.pem    | postgres://postgres@common.test:$port?hostaddr=127.0.0.1&sslmode=verify-full
        tls     | PGSSLROOTCERT=ca.pem    | postgres://postgres@other.test:$port?hostaddr=127.0.0.1&sslmode=verify-ca
        tls     | PGSSLROOTCERT=ca.pem    | postgres://postgres@other.test:$port?hostaddr=127.0.0.1&sslmode=require
        fails   |                         | postgres://postgres@SERVER?sslmode=verify-ca&sslrootcert=foreign.pem
        tls     | HOME=certified          | postgres://certified@SERVER/shop
        tls     | PGSSLCERT=client.pem PGSSLKEY=client.key | postgres://certified@SERVER/shop
        fails   | PGSSLCERT=client.pem PGSSLKEY=ca.key     | postgres://certified@SERVER/shop?sslmode=require
        fails   |                         | postgres://certified@SERVER/shop
        tls     | PGSSLCERT=missing.pem PGSSLKEY=missing.key | postgres://postgres@SERVER
        fails   | PGSSLCERT=missing.pem HOME=certified       | postgres://certified@SERVER/shop
        fails   |                         | postgres://postgres@SERVER?sslmode=verify-ca&sslrootcert=expired-ca.pem
        tls     |                         | postgres://postgres@SERVER?sslmode=verify-ca&sslrootcert=renewed-ca.pem
        refused | PGSSLROOTCERT=missing.pem | postgres://postgres@SERVER?sslmode=require
        refused |                         | postgres://postgres@SERVER?sslrootcert=foreign.pem
        refused |                         | postgres://postgres@SERVER?sslmode=require&sslrootcert=missing.pem
    ";
    compare(Some("named"), table).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn certificates_as_the_manual_creates_them() -> Result<()> {
    for (certificate, root) in [("self-signed", "server.pem"), ("version-1", "ca.pem")] {
        let table = format!(
            "
            tls   | | postgres://postgres@SERVER?sslmode=require
            tls   | | postgres://postgres@localhost:$port?sslmode=verify-full&sslrootcert={root}
            tls   | | postgres://postgres@SERVER?sslmode=verify-ca&sslrootcert={root}&ssl_max_protocol_version=TLSv1.2
            fails | | postgres://postgres@SERVER?sslmode=verify-full&sslrootcert={root}
            fails | | postgres://postgres@SERVER?sslmode=verify-ca&sslrootcert=foreign.pem
            fails | | postgres://postgres@SERVER?sslmode=verify-ca&sslrootcert=expired-ca.pem
            "
        );
        compare(Some(certificate), &table).await.context(certificate)?;
    }
    let table = "
        tls   | | postgres://postgres@SERVER?sslmode=require
        fails | | postgres://postgres@SERVER?sslmode=verify-ca&sslrootcert=ca.pem
    ";
    compare(Some("expired"), table).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn one_warning_tells_what_may_move_the_election() -> Result<()> {
    let site = Site::start(None).await?;
    for (variables, url, says, warnings) in [
        ("PGHOSTADDR=127.0.0.1", "postgres://postgres@db.test:$port/shop", "PGHOSTADDR is", 1),
        ("PGHOSTADDR=192.0.2.1", "postgres://postgres@SERVER/shop?hostaddr=", "PGHOSTADDR is", 0),
        ("PGUSER=postgres", "postgres://SERVER", "PGUSER is", 1),
        ("PGUSER=postgres PGHOST=db.test", "postgres://SERVER/shop", "where the election is", 0),
        ("PGSERVICE=shop HOME=known", "postgres://postgres@SERVER", "dbname in", 1),
        ("", "postgres://postgres@SERVER?currentSchema=app", "ignoring unknown parameters", 1),
        ("", "postgres://postgres@SERVER?schema=app", "Prisma", 1),
        ("", "postgres://postgres@SERVER?schema=app", "Prisma", 0),
    ] {
        let ended = site.elect(variables, &site.expand(url), "e", "50s").await?;
        let warned = String::from_utf8_lossy(&ended.stderr).matches(says).count();
        ensure!(ended.status.success() && warned == warnings, "{variables} {url}: {ended:?}");
    }
    Ok(())
}

/// This test does not compare with `psql`, which supports `sslrootcert=system` only since version 16.
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_systems_roots_verify_a_server_and_one_warning_tells_if_nothing_does() -> Result<()> {
    let site = Site::start(Some("named")).await?;
    for (variables, query, code, warnings) in [
        ("SSL_CERT_FILE=ca.pem", "sslrootcert=system", 0, 0),
        ("SSL_CERT_FILE=foreign.pem", "sslrootcert=system", 125, 0),
        ("SSL_CERT_FILE=ca.pem", "sslrootcert=system&host=other.test&hostaddr=127.0.0.1", 125, 0),
        ("SSL_CERT_FILE=ca.pem", "sslmode=verify-full", 0, 0),
        ("SSL_CERT_FILE=ca.pem", "sslmode=verify-ca&host=other.test&hostaddr=127.0.0.1", 125, 0),
        ("PGSSLMODE=disable", "ca=foreign.pem", 125, 0),
        ("", "sslmode=require", 0, 1),
        ("", "sslmode=disable", 0, 0),
    ] {
        let ended = site.elect(variables, &format!("{}?{query}", site.postgres.url()), "e", "50s").await?;
        let warned = String::from_utf8_lossy(&ended.stderr).matches(WARNING).count();
        ensure!(ended.status.code() == Some(code) && warned == warnings, "{variables} {query}: {ended:?}");
    }
    Ok(())
}
