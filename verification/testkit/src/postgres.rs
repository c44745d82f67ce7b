//! Runs real PostgreSQL servers for a test: a primary, any number of standbys, and optionally PgBouncer.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt, chown},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use anyhow::{Context, Result, ensure};
use tokio::process::Command;

use crate::{
    READY_WITHIN, need,
    net::Host,
    server::{Launch, Servers},
    tls::Certificates,
    until,
};

/// Postgres refuses to run as root.
const NOBODY: u32 = 65_534;

/// How a [`Postgres`] is started. The default is one server on loopback that does not flush to disk.
#[derive(Clone, Debug)]
#[must_use]
pub struct PostgresOptions {
    hosts: Vec<Arc<Host>>,
    synchronous: bool,
    settings: Vec<String>,
    rules: String,
    env: Vec<String>,
    certificates: Option<Certificates>,
}

impl Default for PostgresOptions {
    fn default() -> Self {
        let (settings, rules, env) = (vec!["fsync = off".into()], String::new(), Vec::new());
        Self { hosts: vec![Host::loopback()], synchronous: true, settings, rules, env, certificates: None }
    }
}

impl PostgresOptions {
    /// That many servers on loopback. The first is the primary, and every commit waits for all the others.
    pub fn nodes(self, nodes: usize) -> Self {
        self.on(vec![Host::loopback(); nodes])
    }

    /// The same with one server on each host.
    pub fn on(self, hosts: Vec<Arc<Host>>) -> Self {
        Self { hosts, ..self }
    }

    /// Commits do not wait for the standbys.
    pub fn asynchronous(self) -> Self {
        Self { synchronous: false, ..self }
    }

    /// One more line of `postgresql.conf`. If a setting is given twice, the last one wins.
    pub fn setting(mut self, line: &str) -> Self {
        self.settings.push(line.into());
        self
    }

    /// One more line of `pg_hba.conf`, ahead of those that trust every client.
    pub fn rule(mut self, line: &str) -> Self {
        self.rules += &format!("{line}\n");
        self
    }

    /// One more variable in the servers' environment.
    pub fn env(mut self, name: &str, value: impl std::fmt::Display) -> Self {
        self.env.push(format!("{name}={value}"));
        self
    }

    /// Offers TLS, and accepts client certificates of this authority.
    pub fn tls(self, certificates: &Certificates) -> Self {
        Self { certificates: Some(certificates.clone()), ..self }
    }
}

/// Running Postgres servers, ended when dropped. Nothing fails over by itself: see [`promote`](Self::promote).
#[derive(Debug, derive_more::Deref)]
pub struct Postgres {
    #[deref]
    servers: Servers,
    primary: AtomicUsize,
    synchronous: bool,
}

impl Postgres {
    /// Starts one server with an empty database.
    ///
    /// # Errors
    /// As [`start_with`](Self::start_with).
    pub async fn start() -> Result<Self> {
        Self::start_with(PostgresOptions::default()).await
    }

    /// Starts the servers and waits until they accept connections.
    ///
    /// # Errors
    /// When Postgres is not installed, ends by itself (its log is in the message) or is not ready in time.
    pub async fn start_with(options: PostgresOptions) -> Result<Self> {
        need::require(need::Tool::Postgres)?;
        let servers = Servers::new("postgres-", &options.hosts, 5432)?;
        give_away(servers.folder())?;
        let mut postgres = Self { servers, primary: 0.into(), synchronous: options.synchronous };
        postgres.create(&options).await?;
        for (i, host) in options.hosts.iter().enumerate() {
            if i > 0 {
                postgres.copy_primary(i).await?;
            }
            let (name, address) = (format!("postgres-{i}"), postgres.address(i));
            let (data, ip, port) = (postgres.data(i), address.ip().to_string(), address.port().to_string());
            let cluster_name = format!("--cluster-name=node{i}");
            let settings = ["-D", &data.to_string_lossy(), "-h", &ip, "-p", &port, &cluster_name];
            postgres.servers.start_with_children(Launch {
                log: postgres.folder().join(format!("{name}.log")),
                name,
                program: "env".into(),
                args: command(&options.env, &program("postgres")?, &settings),
                env: Vec::new(),
                host: host.clone(),
            })?;
            wait_for(&postgres.servers, i).await?;
        }
        postgres.await_standbys().await?;
        Ok(postgres)
    }

    async fn create(&self, options: &PostgresOptions) -> Result<()> {
        let data = self.data(0);
        let flags = ["--no-sync", "--no-locale", "--wal-segsize=1", "-E", "UTF8", "-U", "postgres"];
        run("initdb", &[&flags[..], &[&data.to_string_lossy()]].concat()).await?;
        // With `mmap`, a killed server leaves no files in /dev/shm.
        let mut settings = vec!["unix_socket_directories = ''", "dynamic_shared_memory_type = mmap"];
        settings.extend([
            "shared_buffers = 32MB",
            "wal_keep_size = 64MB",
            "wal_retrieve_retry_interval = 200ms",
        ]);
        if let Some(tls) = &options.certificates {
            let files = [tls.authority(), tls.server_certificate(), tls.server_key()];
            for (from, to) in files.iter().zip(["ca.crt", "server.crt", "server.key"].map(|to| data.join(to)))
            {
                fs::copy(from, &to)?;
                fs::set_permissions(&to, Permissions::from_mode(0o600))?;
                give_away(&to)?;
            }
            settings.extend(["ssl = on", "ssl_ca_file = 'ca.crt'"]);
        }
        settings.extend(options.settings.iter().map(String::as_str));
        fs::write(data.join("postgresql.conf"), settings.join("\n"))?;
        let rules = format!("{}host all all all trust\nhost replication all all trust\n", options.rules);
        Ok(fs::write(data.join("pg_hba.conf"), rules)?)
    }

    /// Replaces the data of a server that is down with a backup of the primary.
    async fn copy_primary(&self, i: usize) -> Result<()> {
        self.release_memory(i);
        let data = self.data(i);
        if data.exists() {
            fs::remove_dir_all(&data)?;
        }
        let (from, to) = (self.url(), data.to_string_lossy());
        run("pg_basebackup", &["-d", &from, "-D", &to, "-R", "-c", "fast", "--no-sync", "--no-manifest"])
            .await
            .map(drop)
    }

    /// Waits until all standbys are streaming and, if they are synchronous, every commit waits for them.
    async fn await_standbys(&self) -> Result<()> {
        let standbys = (0..self.nodes()).filter(|i| *i != self.primary());
        let names: Vec<String> = standbys.map(|i| format!("node{i}")).collect();
        if names.is_empty() {
            return Ok(());
        }
        if self.synchronous {
            self.require_standbys(self.primary(), &format!("FIRST {} ({})", names.len(), names.join(", ")))
                .await?;
        }
        let state = if self.synchronous { "sync" } else { "async" };
        let count = format!(
            "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = '{state}'"
        );
        until("the standbys to stream", READY_WITHIN, || async {
            Ok((self.sql(self.primary(), &count).await? == names.len().to_string()).then_some(()))
        })
        .await
    }

    async fn require_standbys(&self, i: usize, names: &str) -> Result<()> {
        self.sql(i, &format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'")).await?;
        self.sql(i, "SELECT pg_reload_conf()").await.map(drop)
    }

    /// Promotes a standby, which then commits on its own. The old primary is left as it is.
    ///
    /// # Errors
    /// When the standby is down.
    pub async fn promote(&self, i: usize) -> Result<()> {
        self.require_standbys(i, "").await?;
        ensure!(
            self.sql(i, "SELECT pg_promote()").await? == "t",
            "TIMING: server {i} was not promoted in time"
        );
        self.primary.store(i, Ordering::SeqCst);
        Ok(())
    }

    /// Recreates all other servers as standbys of the primary.
    ///
    /// # Errors
    /// When the primary is down, or a standby does not start.
    pub async fn rebuild_standbys(&self) -> Result<()> {
        for i in (0..self.nodes()).filter(|i| *i != self.primary()) {
            self.kill(i)?;
            self.copy_primary(i).await?;
            self.restart(i).await?;
        }
        self.await_standbys().await
    }

    /// Starts a server again, after a kill if it still runs, and waits until it accepts connections.
    ///
    /// # Errors
    /// When it is not ready in time.
    pub async fn restart(&self, i: usize) -> Result<()> {
        self.restart_unready(i)?;
        wait_for(&self.servers, i).await
    }

    /// The server that was promoted last, or the first one.
    pub fn primary(&self) -> usize {
        self.primary.load(Ordering::SeqCst)
    }

    /// `postgres://<user>@<ip>:<port>/<database>` of the primary, with the rights of its administrator.
    pub fn url(&self) -> String {
        self.url_of(self.primary())
    }

    /// The same for any server.
    pub fn url_of(&self, i: usize) -> String {
        format!("postgres://postgres@{}/postgres", self.address(i))
    }

    /// Runs statements on one server with `psql`, and returns their output.
    ///
    /// # Errors
    /// When one fails.
    pub async fn sql(&self, i: usize, statements: &str) -> Result<String> {
        run("psql", &["-XAtq", "-d", &self.url_of(i), "-c", statements]).await
    }

    /// The output of `pg_dump` for one schema, as plain statements.
    ///
    /// # Errors
    /// When there is no such schema.
    pub async fn dump(&self, schema: &str) -> Result<String> {
        let dump = run("pg_dump", &["--inserts", "-n", schema, "-d", &self.url()]).await?;
        Ok(dump.lines().filter(|line| !line.starts_with('\\')).collect::<Vec<_>>().join("\n"))
    }

    /// Waits until every server accepts connections.
    ///
    /// # Errors
    /// When one has ended, or is not ready in time.
    pub async fn wait_ready(&self) -> Result<()> {
        for i in 0..self.nodes() {
            wait_for(&self.servers, i).await?;
        }
        Ok(())
    }

    fn data(&self, i: usize) -> PathBuf {
        self.folder().join(format!("data-{i}"))
    }

    /// Removes the System V segment that a killed server leaves behind. Its id ends line 7 of the lock file.
    fn release_memory(&self, i: usize) {
        let lock = fs::read_to_string(self.data(i).join("postmaster.pid")).unwrap_or_default();
        if let Some(id) = lock.lines().nth(6).and_then(|line| line.split_whitespace().nth(1)) {
            let _ = std::process::Command::new("ipcrm").args(["-m", id]).output();
        }
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        for i in 0..self.nodes() {
            self.kill(i).ok();
            self.release_memory(i);
        }
    }
}

/// A PgBouncer in transaction mode, ended when dropped.
#[derive(Debug)]
pub struct PgBouncer {
    servers: Servers,
}

impl PgBouncer {
    /// Starts one on loopback, with `connections` to the primary, which its clients get in turn.
    ///
    /// # Errors
    /// When PgBouncer is not installed or is not ready in time.
    pub async fn start(postgres: &Postgres, connections: usize) -> Result<Self> {
        Self::start_with(postgres, connections, "any").await
    }

    /// The same with this `auth_type`. The one user is `postgres`, with the password `secret`.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn start_with(postgres: &Postgres, connections: usize, auth_type: &str) -> Result<Self> {
        need::require(need::Tool::PgBouncer)?;
        let mut servers = Servers::new("pgbouncer-", &[Host::loopback()], 6432)?;
        let (primary, file) = (postgres.address(postgres.primary()), servers.folder().join("pgbouncer.ini"));
        let users = servers.folder().join("users");
        fs::write(&users, "\"postgres\" \"secret\"\n")?;
        let settings = format!(
            "[databases]\npostgres = host={} port={} user=postgres\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {}\nunix_socket_dir =\nauth_type = {auth_type}\nauth_file = {}\npool_mode = transaction\n\
             default_pool_size = {connections}\nserver_round_robin = 1\nserver_login_retry = 1\n\
             ignore_startup_parameters = extra_float_digits\n",
            primary.ip(),
            primary.port(),
            servers.address(0).port(),
            users.display()
        );
        fs::write(&file, settings)?;
        give_away(servers.folder())?;
        let program = need::on_path("pgbouncer").context("PgBouncer is not installed")?;
        servers.start(Launch {
            name: "pgbouncer".to_owned(),
            program: "env".into(),
            args: command(&[], &program, &[&file.to_string_lossy()]),
            env: Vec::new(),
            log: servers.folder().join("log"),
            host: Host::loopback(),
        })?;
        wait_for(&servers, 0).await?;
        Ok(Self { servers })
    }

    /// Replaces the text `from` in its configuration file, and restarts it.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn reconfigure(&self, from: &str, to: &str) -> Result<()> {
        let file = self.servers.folder().join("pgbouncer.ini");
        fs::write(&file, fs::read_to_string(&file)?.replace(from, to))?;
        self.servers.restart_unready(0)?;
        wait_for(&self.servers, 0).await
    }

    /// Its address, as `host:port`.
    pub fn endpoint(&self) -> String {
        self.servers.authority()
    }
}

async fn wait_for(servers: &Servers, i: usize) -> Result<()> {
    let (node, url) = (servers.node(i), format!("postgres://postgres@{}/postgres", servers.address(i)));
    let ready = until(format!("{} to be ready", node.name()), READY_WITHIN, || async {
        node.expect_not_ended()?;
        Ok(run("pg_isready", &["-d", &url]).await.ok().map(drop))
    });
    ready
        .await
        .with_context(|| format!("SET-UP: the server did not start; its log ends:\n{}", node.log_tail()))
}

fn give_away(path: &Path) -> Result<()> {
    if rustix::process::geteuid().is_root() {
        chown(path, Some(NOBODY), Some(NOBODY))?;
    }
    Ok(())
}

pub(crate) fn program(name: &str) -> Result<PathBuf> {
    Ok(need::postgres().context("Postgres is not installed")?.join(name))
}

/// Runs a program of Postgres, and returns its output.
pub(crate) async fn run(name: &str, args: &[&str]) -> Result<String> {
    let output =
        Command::new("env").args(command(&[], &program(name)?, args)).kill_on_drop(true).output().await?;
    ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// The arguments with which `env` runs a program as an ordinary user.
fn command(env: &[String], program: &Path, args: &[&str]) -> Vec<String> {
    // That user may not be allowed to enter the present folder or the home folder.
    let mut command = vec!["--chdir=/".to_owned(), "HOME=/".to_owned(), "setpriv".to_owned()];
    if rustix::process::geteuid().is_root() {
        command.extend([format!("--reuid={NOBODY}"), format!("--regid={NOBODY}"), "--clear-groups".into()]);
    }
    // Set the parent-death signal again: the kernel clears it when the user changes.
    command.extend(["--pdeathsig", "KILL", "--", "env"].map(str::to_owned));
    command.extend_from_slice(env);
    command.push(program.display().to_string());
    command.extend(args.iter().map(|&argument| argument.to_owned()));
    command
}
