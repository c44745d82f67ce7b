//! A real Postgres server.

use std::{os::unix::fs::chown, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use tokio::process::Command;

use crate::{
    READY_WITHIN, need,
    net::Host,
    ports::Port,
    server::{Launch, Servers},
    until,
};

/// Postgres refuses to run as root.
const NOBODY: u32 = 65_534;

/// A running Postgres on loopback, ended when dropped.
#[derive(Debug)]
pub struct Postgres {
    servers: Servers,
    port: Port,
}

impl Postgres {
    /// Starts a server with an empty database and waits until it accepts connections. It does not flush to disk.
    ///
    /// # Errors
    /// When Postgres is not installed, ends by itself (its log is in the message) or is not ready in time.
    pub async fn start() -> Result<Self> {
        let port = Port::lease()?;
        let mut servers = Servers::in_folder("postgres-")?;
        let folder = servers.folder().to_owned();
        if rustix::process::geteuid().is_root() {
            chown(&folder, Some(NOBODY), Some(NOBODY))?;
        }
        let data = folder.join("data").display().to_string();
        let initdb =
            command("initdb", &["-D", &data, "--no-sync", "--no-locale", "-A", "trust", "-U", "postgres"])?;
        let made = Command::new("env").args(initdb).output().await?;
        ensure!(made.status.success(), "initdb: {}", String::from_utf8_lossy(&made.stderr));

        let number = port.number().to_string();
        let sockets = folder.display().to_string();
        let settings = ["-D", &data, "-F", "-h", "127.0.0.1", "-p", &number, "-k", &sockets];
        servers.start(Launch {
            name: "postgres".to_owned(),
            program: "env".into(),
            args: command("postgres", &settings)?,
            env: Vec::new(),
            log: folder.join("log"),
            host: Host::loopback(),
        })?;
        let postgres = Self { servers, port };
        postgres.wait_ready().await?;
        Ok(postgres)
    }

    /// `postgres://<user>@<ip>:<port>/<database>`, with the rights of its administrator.
    #[must_use]
    pub fn url(&self) -> String {
        format!("postgres://postgres@{}/postgres", self.port.address())
    }

    async fn wait_ready(&self) -> Result<()> {
        let (node, url) = (self.servers.node(0), self.url());
        let asks = program("pg_isready")?;
        let ready = until("postgres to be ready", READY_WITHIN, || async {
            node.expect_running()?;
            let answer = Command::new(&asks).args(["-q", "-d", &url]).status().await?;
            Ok(answer.success().then_some(()))
        });
        ready.await.with_context(|| format!("the end of its log:\n{}", node.log_tail()))
    }
}

/// Shuts down gracefully, because a killed Postgres does not release its shared memory.
impl Drop for Postgres {
    fn drop(&mut self) {
        let node = self.servers.node(0);
        node.interrupt().ok();
        for _ in 0..100 {
            if !matches!(node.exit_status(), Ok(None)) {
                return;
            }
            thread::sleep(Duration::from_millis(50));
        }
    }
}

fn program(name: &str) -> Result<String> {
    let folder = need::postgres().context("Postgres is not installed")?;
    Ok(folder.join(name).display().to_string())
}

/// The arguments with which `env` runs a program of Postgres as an ordinary user.
fn command(name: &str, args: &[&str]) -> Result<Vec<String>> {
    // That user may not be allowed to enter the present folder.
    let mut command = vec!["--chdir=/".to_owned(), "setpriv".to_owned()];
    if rustix::process::geteuid().is_root() {
        command.extend([format!("--reuid={NOBODY}"), format!("--regid={NOBODY}"), "--clear-groups".into()]);
    }
    // Set the parent-death signal again: the kernel clears it when the user changes.
    command.extend(["--pdeathsig", "KILL", "--"].map(str::to_owned));
    command.push(program(name)?);
    command.extend(args.iter().map(|&argument| argument.to_owned()));
    Ok(command)
}
