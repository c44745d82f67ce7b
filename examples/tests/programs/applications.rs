//! Tests the effect of adding the library to applications that already have their own client, dependency
//! versions or TLS provider.
//!
//! Each application is a project outside the workspace, and uses the newest releases that its
//! manifest allows. These tests need the registry and take minutes to compile. Run them with
//! `cargo xtask test applications`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use testkit::kubernetes::Kubernetes;
use testkit::need::{self, Tool};
use testkit::ports::Port;
use testkit::postgres::{Postgres, PostgresOptions};
use testkit::process::Process;
use testkit::tls::Certificates;
use testkit::{READY_WITHIN, until};
use tokio::process::Command;

use crate::Program;
use crate::controller::reconciled;
use crate::guide::{ROOT, blocks, read};

/// The maximum number of crates, besides ours, that the library may add to an application with
/// its own client.
const LIMIT: usize = 20;

/// Adding the library must not add any of these crates, or a second version of one.
const CLIENTS: &[&str] =
    &["sqlx-core", "tokio-postgres", "kube-client", "k8s-openapi", "rusqlite", "rustls", "ring", "aws-lc-rs"];

const SQLX_0_8: &str = r#"sqlx = { version = "0.8", features = ["postgres", "runtime-tokio"] }"#;
const SEA_ORM: &str =
    r#"sea-orm = { version = "1", default-features = false, features = ["sqlx-postgres", "runtime-tokio"] }"#;
const DIESEL: &str = r#"diesel = "2"
                        diesel-async = { version = "0.10", features = ["postgres"] }"#;
const DEADPOOL: &str = r#"deadpool = "0.13"
                          deadpool-postgres = "0.15""#;
const RUSTLS: &str = r#"rustls = "0.23""#;

fn kube(version: &str, api: &str) -> String {
    format!("kube = {{ version = \"{version}\", features = [\"runtime\"] }}\nk8s-openapi = {{ {api} }}")
}

fn kube_3() -> String {
    kube("3", r#"version = "0.27", features = ["v1_33"]"#)
}

struct Application {
    name: String,
    folder: PathBuf,
}

impl Application {
    /// Creates an empty project without a lock file.
    fn new(name: &str) -> Result<Self> {
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("applications").join(name);
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(folder.join("src"))?;
        fs::write(folder.join("src/main.rs"), "fn main() {}")?;
        Ok(Self { name: name.into(), folder })
    }

    /// Writes the manifest. `dependencies` has the format that the guide shows.
    fn depend_on(&self, dependencies: &str) -> Result<()> {
        let package = format!("[workspace]\n[package]\nname = \"{}\"\nedition = \"2024\"\n", self.name);
        let dependencies = dependencies.replace("[dependencies]", "").replace("../election", ROOT);
        Ok(fs::write(self.folder.join("Cargo.toml"), format!("{package}[dependencies]\n{dependencies}"))?)
    }

    async fn cargo(&self, arguments: &[&str]) -> Result<String> {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(arguments).current_dir(&self.folder).env("CARGO_TARGET_DIR", self.target());
        let output =
            cargo.env("CARGO_PROFILE_DEV_DEBUG", "false").env("CARGO_INCREMENTAL", "0").output().await?;
        ensure!(output.status.success(), "{}: {}", self.name, String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Returns the target directory, which all applications share.
    fn target(&self) -> PathBuf {
        self.folder.with_file_name("target")
    }

    /// Returns the crates that are built, except ours, as `name version`. The entry for rustls
    /// also lists its features.
    async fn crates(&self) -> Result<BTreeSet<String>> {
        let tree = self.cargo(&["tree", "--edges=normal,build", "--prefix=none", "--format={p} {f}"]).await?;
        let describe = |line: &str| {
            let words = if line.starts_with("rustls ") { 3 } else { 2 };
            line.split(' ').take(words).collect::<Vec<_>>().join(" ")
        };
        Ok(tree.lines().filter(|line| !line.starts_with("election")).map(describe).collect())
    }

    /// Builds the application from the file `main`, and returns the binary's path. `adapter` is the source
    /// code of its `adapter` module.
    async fn build(&self, main: &str, adapter: &str) -> Result<PathBuf> {
        fs::write(self.folder.join("src/main.rs"), read(main)?)?;
        fs::write(self.folder.join("src/adapter.rs"), adapter)?;
        self.cargo(&["build"]).await?;
        Ok(self.target().join("debug").join(&self.name))
    }
}

fn election(features: &[&str]) -> String {
    format!("election = {{ path = \"../election\", features = {features:?} }}")
}

fn source(name: &str) -> String {
    format!("verification/applications/{name}.rs")
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn an_application_gains_few_crates_and_no_second_client() -> Result<()> {
    let sqlx =
        |version, more| format!("sqlx = {{ version = \"{version}\", features = [\"postgres\", {more}] }}");
    let sql_store =
        |database| format!("sqlx = {{ version = \"0.9\", features = [\"{database}\", \"runtime-tokio\"] }}");
    let table = [
        ("sqlx-0-7", sqlx("0.7", r#""runtime-tokio""#), "postgres-adapter"),
        ("sqlx-0-8", SQLX_0_8.into(), "postgres-adapter"),
        ("sqlx-0-8-with-tls", sqlx("0.8", r#""runtime-tokio", "tls-rustls-aws-lc-rs""#), "postgres-adapter"),
        ("sqlx-0-9", sqlx("0.9", r#""runtime-tokio""#), "sqlx"),
        ("tokio-postgres-0-7", r#"tokio-postgres = "0.7""#.into(), "tokio-postgres"),
        ("sea-orm-1", SEA_ORM.into(), "postgres-adapter"),
        ("sea-orm-2", SEA_ORM.replace("\"1\"", "\"2\""), "sqlx"),
        ("diesel-async-0-10", DIESEL.into(), "postgres-adapter"),
        ("deadpool-0-13", DEADPOOL.into(), "postgres-adapter"),
        ("kube-0-98", kube("0.98", r#"version = "0.24", features = ["latest"]"#), "kubernetes-adapter"),
        ("kube-3", kube_3(), "kubernetes-adapter"),
        ("kube-5", kube("5", r#"version = "0.29", features = ["v1_34"]"#), "kubernetes-adapter"),
        ("sqlx-on-sqlite", sql_store("sqlite"), "store"),
        ("sqlx-on-mariadb", sql_store("mysql"), "store"),
        ("rusqlite-0-32", r#"rusqlite = "0.32""#.into(), "sqlite"),
        ("rusqlite-0-38", r#"rusqlite = "0.38""#.into(), "sqlite"),
    ];
    let mut failures = Vec::new();
    for (name, dependencies, feature) in table {
        let application = Application::new(name)?;
        // Add the dependencies that every service has besides its client.
        let own = format!(
            "{dependencies}\ntokio = {{ version = \"1\", features = [\"full\"] }}\ntracing = \"0.1\""
        );
        let locked = || anyhow::Ok(fs::read_to_string(application.folder.join("Cargo.lock"))?);
        let count = |lock: &str, name: &str| lock.matches(&format!("name = \"{name}\"")).count();
        application.depend_on(&own)?;
        let (before, locked_before) = (application.crates().await?, locked()?);
        application.depend_on(&format!("{own}\n{}", election(&[feature])))?;
        let (after, locked_after) = (application.crates().await?, locked()?);
        let gained: Vec<_> = after.difference(&before).collect();
        println!("{name} gains {}: {gained:?}", gained.len());
        let is_new = |client: &&str| {
            gained.iter().any(|it| it.split(' ').next() == Some(client))
                || count(&locked_after, client) > count(&locked_before, client)
        };
        // `LIMIT` does not apply to the `sqlite` feature, because rusqlite is not a backend's client. The
        // dependencies only have to resolve, with a single version of rusqlite.
        if gained.len() > LIMIT && feature != "sqlite" || CLIENTS.iter().any(is_new) {
            failures.push(format!("{name} gains {}: {gained:?}", gained.len()));
        }
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn no_backend_changes_the_features_of_the_applications_rustls() -> Result<()> {
    let application = Application::new("only-rustls")?;
    let backends =
        election(&["postgres", "kubernetes", "etcd", "zk", "redis", "s3", "raft", "paxos", "axum-forward"]);
    for own in
        [RUSTLS, r#"rustls = { version = "0.23", default-features = false, features = ["ring", "std"] }"#]
    {
        let rustls = async || {
            anyhow::Ok(
                application.crates().await?.into_iter().filter(|it| it.starts_with("rustls ")).collect(),
            )
        };
        application.depend_on(own)?;
        let before: Vec<_> = rustls().await?;
        application.depend_on(&format!("{own}\n{backends}"))?;
        assert_eq!(rustls().await?, before);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn without_a_feature_for_tls_a_url_names_it_and_with_one_it_connects() -> Result<()> {
    let files = Certificates::new("app")?;
    let options = PostgresOptions::default().tls(&files).rule("hostnossl all encrypted all reject");
    let postgres = Postgres::start_with(options).await?;
    postgres.sql(0, "CREATE ROLE encrypted LOGIN SUPERUSER").await?;
    let (local, ca) = (format!("{}?create=yes", postgres.url()), files.authority().display().to_string());
    // 0.0.0.0 reaches this machine, but is not a loopback address.
    let remote = local.replace("127.0.0.1", "0.0.0.0");
    let (encrypted, verified) =
        (local.replace("postgres@", "encrypted@"), format!("{local}&sslrootcert={ca}"));
    let identity =
        format!("ca={ca}&cert={}&key={}", files.client_certificate().display(), files.client_key().display());

    let application = Application::new("with-rustls")?;
    let says = async |features: &[&str], table: &[(&str, bool, &str)]| {
        let own = "tokio = { version = \"1\", features = [\"full\"] }\ntracing-subscriber = \"0.3\"";
        application.depend_on(&format!("{RUSTLS}\n{own}\n{}", election(features)))?;
        let program = application.build(&source("rustls"), "").await?;
        for (url, connects, expected) in table {
            let output = Command::new(&program).arg(url).output().await?;
            let said = String::from_utf8_lossy(&output.stdout);
            let is_expected =
                if expected.is_empty() { said == "connected\n" } else { said.contains(expected) };
            ensure!(
                output.status.success() && said.ends_with("connected\n") == *connects && is_expected,
                "{url}: {output:?}"
            );
        }
        Ok(())
    };
    let feature = "\"tls-ring\" or \"tls-aws-lc-rs\"";
    let without = [
        (&*local, true, ""),
        (&remote, true, feature),
        (&format!("{remote}&sslmode=disable"), true, ""),
        (&encrypted, false, feature),
        (&format!("{local}&sslmode=require"), false, feature),
        (&format!("{local}&channel_binding=require"), false, feature),
        (&verified, false, feature),
        (&format!("paxos+tls://127.0.0.1:1?{identity}"), false, feature),
        ("rediss://127.0.0.1:1", false, feature),
        ("s3://key:secret@bucket?endpoint=https://127.0.0.1:1", false, feature),
    ];
    says(&["postgres", "paxos", "redis", "s3"], &without).await?;
    says(&["postgres", "paxos", "tls-aws-lc-rs"], &[(&encrypted, true, ""), (&verified, true, "")]).await
}

/// Runs two processes of `program`, stops the leader, and checks that the standby takes over.
async fn hands_over(program: &Path) -> Result<()> {
    let postgres = Postgres::start().await?;
    let start = || Program::spawn(Command::new(program).arg(postgres.url()));
    let mut leader = start();
    leader.wait_for_line(&["leading"]).await;
    let mut standby = start();
    let waits = || async {
        Ok((postgres.sql(0, "SELECT count(*) FROM election.candidates").await? == "2").then_some(()))
    };
    until("the second candidate", READY_WITHIN, waits).await?;
    leader.end(Signal::TERM).await;
    standby.wait_for_line(&["leading"]).await;
    standby.end(Signal::TERM).await;
    assert_eq!(postgres.sql(0, "SELECT count(*) FROM election.sessions").await?, "0");
    Ok(())
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn the_guides_service_runs_on_sqlx_0_8() -> Result<()> {
    let (application, page) = (Application::new("service")?, read("docs/guide/postgres-client.md")?);
    application.depend_on(blocks(&page, "toml")[0].1)?;
    hands_over(&application.build(&source("sqlx_service"), &read(source("sqlx_adapter"))?).await?).await
}

/// Builds an application with this adapter, and checks a handover. `from_url` is a Rust expression that
/// creates the adapter from the variable `url`.
async fn adapter_runs(name: &str, dependencies: &str, adapter: &str, from_url: &str) -> Result<()> {
    let application = Application::new(name)?;
    let own = "anyhow = \"1\"\ntokio = { version = \"1\", features = [\"full\"] }";
    application.depend_on(&format!("{dependencies}\n{own}\n{}", election(&["postgres-adapter"])))?;
    let adapter = format!(
        "{adapter}pub async fn from_url(url: String) -> anyhow::Result<impl Adapter> {{ Ok({from_url}) }}"
    );
    hands_over(&application.build(&source("leader"), &adapter).await?).await
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn the_guides_adapter_runs_on_sea_orm() -> Result<()> {
    let adapter = read(source("sqlx_adapter"))?.replace("use sqlx::", "use sea_orm::sqlx::");
    let from_url = "Sqlx(sea_orm::Database::connect(url).await?.get_postgres_connection_pool().clone())";
    adapter_runs("with-sea-orm", SEA_ORM, &adapter, from_url).await
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn the_guides_adapter_runs_on_diesel_async() -> Result<()> {
    adapter_runs("with-diesel", DIESEL, &read(source("diesel_adapter"))?, "Diesel(url)").await
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn the_guides_adapter_runs_on_deadpool() -> Result<()> {
    let from_url = "Deadpool(deadpool_postgres::Config { url: Some(url), ..Default::default() }\
                    .create_pool(None, deadpool_postgres::tokio_postgres::NoTls)?)";
    adapter_runs("with-deadpool", DEADPOOL, &read(source("deadpool_adapter"))?, from_url).await
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn the_guides_controller_runs_on_kube_3() -> Result<()> {
    let (application, page) = (Application::new("operator")?, read("docs/guide/kubernetes.md")?);
    let others = blocks(&page, "toml")[0].1.lines().filter(|line| !line.starts_with('k'));
    application.depend_on(&format!("{}\n{}", others.collect::<Vec<_>>().join("\n"), kube_3()))?;
    let program = application.build("examples/src/bin/controller.rs", "").await?;
    let admin = Kubernetes::shared().await?.namespace().await?;
    let start = || {
        let (port, mut command) = (Port::lease()?, Command::new(&program));
        command.args(["kubernetes://", &port.address().to_string()]);
        anyhow::Ok((
            Program::spawn(command.env("KUBECONFIG", admin.kubeconfig()?).env("NO_PROXY", "*")),
            port,
        ))
    };
    let (leader, _port) = start()?;
    reconciled(&admin, "first").await?;
    let (standby, _port) = start()?;
    let waits = || async {
        let lease = admin.kubectl(&["get", "lease", "controller", "--output=json"]).await?;
        Ok(lease.contains("\"election/queue\"").then_some(()))
    };
    until("the second candidate", READY_WITHIN, waits).await?;
    leader.end(Signal::TERM).await;
    reconciled(&admin, "second").await?;
    standby.end(Signal::TERM).await;
    Ok(())
}

/// Runs the test programs on the guide's SQL store. `url` must point to an empty database.
async fn sql_store_runs(name: &str, url: &str) -> Result<()> {
    let (application, page) = (Application::new(name)?, read("docs/guide/own-store.md")?);
    let (manifest, adapter) = (blocks(&page, "toml")[0].1, read(source("sql_store"))?);
    ensure!(adapter.lines().count() <= 150, "the adapter has more than 150 lines");

    application.depend_on(&manifest.replace(r#""store""#, r#""store", "schedule""#))?;
    succeeds(Command::new(application.build(&source("sql_store_trial"), &adapter).await?).arg(url)).await?;

    application.depend_on(manifest)?;
    let service = application.build(&source("sql_store_service"), &adapter).await?;
    succeeds(Command::new(&service).args([url, "setup"])).await?;
    let mut leader = Program::spawn(Command::new(&service).arg(url));
    leader.wait_for_line(&["leading"]).await;
    let mut standby = Program::spawn(Command::new(&service).arg(url));
    leader.wait_for_line(&["leading"]).await;
    leader.end(Signal::TERM).await;
    standby.wait_for_line(&["leading"]).await;
    standby.end(Signal::TERM).await;
    Ok(())
}

async fn succeeds(command: &mut Command) -> Result<()> {
    let output = command.output().await?;
    ensure!(output.status.success(), "{:?}: {}", command.as_std(), String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn the_guides_store_runs_on_sqlite() -> Result<()> {
    let folder = tempfile::tempdir()?;
    sql_store_runs("on-sqlite", &format!("sqlite:{}/election.db?mode=rwc", folder.path().display())).await
}

#[tokio::test]
#[ignore = "needs the registry"]
async fn the_guides_store_runs_on_mariadb() -> Result<()> {
    need::require(Tool::MariaDb)?;
    let (folder, port) = (tempfile::tempdir()?, Port::lease()?);
    let [data, socket, log] = ["datadir", "socket", "log-error"]
        .map(|name| format!("--{name}={}", folder.path().join(name).display()));
    let install = ["--no-defaults", &data, "--auth-root-authentication-method=normal", "--skip-test-db"];
    succeeds(Command::new("mariadb-install-db").args(install)).await?;
    let mut server = std::process::Command::new(need::on_path("mariadbd").context("no mariadbd")?);
    // mariadbd needs `--user` when it runs as root, and ignores the option otherwise.
    server.args(["--no-defaults", &data, &socket, &log, "--user=root", "--skip-name-resolve"]);
    server.args(["--bind-address=127.0.0.1", &format!("--port={}", port.number())]);
    let _server = Process::start(&server, |_| ())?;

    let sql = "CREATE DATABASE app;
               GRANT CREATE, SELECT, INSERT, UPDATE, DELETE ON app.* TO app IDENTIFIED BY 'secret'";
    let client = ["--no-defaults", &socket, "--user=root", "--execute", sql];
    until("MariaDB", READY_WITHIN, || async {
        Ok(succeeds(Command::new("mariadb").args(client)).await.ok())
    })
    .await?;
    sql_store_runs("on-mariadb", &format!("mysql://app:secret@{}/app", port.address())).await
}
