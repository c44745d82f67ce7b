//! The server processes of a test, which can be killed, paused, and restarted with their data.

use std::{
    env, fmt,
    fs::{self, File},
    io::Write,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use anyhow::{Context, Result, bail};
use rustix::process::Signal;

use crate::{
    net::Host,
    ports::Port,
    process::{Process, is_stopped},
    work_dir::WorkDir,
};

/// How many lines of its log a server shows when its test fails; `TESTKIT_LOGS=all` shows all.
const LOG_TAIL: usize = 80;

/// Begins the line that each start writes into the log.
const START_MARK: &str = "# testkit starts ";

/// How a server is started: kept, because it may be started again.
#[derive(Clone, Debug)]
pub struct Launch {
    /// A short name for messages, e.g. `etcd-0`.
    pub name: String,
    /// The program.
    pub program: PathBuf,
    /// Its arguments.
    pub args: Vec<String>,
    /// Variables added to our environment.
    pub env: Vec<(String, String)>,
    /// Where its output is appended.
    pub log: PathBuf,
    /// Where it runs.
    pub host: Arc<Host>,
}

/// A server process that keeps its name, files and ports over restarts.
pub struct Node {
    launch: Launch,
    /// `None` while the server is down.
    process: Mutex<Option<Process>>,
    /// Whether the server does its work in child processes, which are then killed and paused with it.
    has_children: bool,
}

impl Node {
    /// Starts the server; it need not be ready when this returns.
    ///
    /// # Errors
    /// When the program or its log file cannot be opened.
    pub fn start(launch: Launch) -> Result<Self> {
        let process = Mutex::new(Some(spawn(&launch)?));
        Ok(Self { launch, process, has_children: false })
    }

    /// Its short name.
    pub fn name(&self) -> &str {
        &self.launch.name
    }

    /// The file with its output.
    pub fn log(&self) -> &Path {
        &self.launch.log
    }

    /// The id of the running process.
    pub fn id(&self) -> Option<u32> {
        self.process().as_ref().map(Process::id)
    }

    /// SIGKILL. Does nothing when the server is down.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn kill(&self) -> Result<()> {
        let Some(process) = self.process().take() else { return Ok(()) };
        // Fails if the server has ended by itself.
        if self.has_children && process.pause().is_ok() {
            process.signal_children(Signal::KILL)?;
        }
        process.kill().map(drop)
    }

    /// SIGSTOP.
    ///
    /// # Errors
    /// When the server is down; so do the other signals.
    pub fn pause(&self) -> Result<()> {
        self.with_process(|process| {
            process.pause()?;
            if self.has_children { process.signal_children(Signal::STOP) } else { Ok(()) }
        })
    }

    /// SIGCONT.
    ///
    /// # Errors
    /// When the server is down.
    pub fn resume(&self) -> Result<()> {
        self.with_process(|process| {
            if self.has_children && is_stopped(process.id()) {
                process.signal_children(Signal::CONT)?;
            }
            process.resume()
        })
    }

    /// SIGINT.
    ///
    /// # Errors
    /// When the server is down.
    pub fn interrupt(&self) -> Result<()> {
        self.with_process(Process::interrupt)
    }

    pub(crate) fn with_process<T>(&self, act: impl FnOnce(&Process) -> Result<T>) -> Result<T> {
        act(self.process().as_ref().with_context(|| format!("{} is down", self.name()))?)
    }

    /// How the process ended, if it has ended by itself.
    ///
    /// # Errors
    /// When the kernel does not answer.
    pub fn exit_status(&self) -> Result<Option<ExitStatus>> {
        self.process().as_ref().map_or(Ok(None), Process::exit_status)
    }

    /// Kills the server if it runs, and starts it again.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn restart(&self) -> Result<()> {
        self.restart_with(&[])
    }

    /// Like `restart`, with more variables in its environment this once.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn restart_with(&self, variables: &[(&str, String)]) -> Result<()> {
        self.kill()?;
        let mut launch = self.launch.clone();
        launch.env.extend(variables.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
        *self.process() = Some(spawn(&launch)?);
        Ok(())
    }

    /// Checks that the server is up.
    ///
    /// # Errors
    /// With the end of the log, when it has been killed or has ended by itself.
    pub fn expect_running(&self) -> Result<()> {
        self.with_process(|_| Ok(()))?;
        self.expect_not_ended()
    }

    /// Like `expect_running`, but accepts a server that the test has killed.
    pub(crate) fn expect_not_ended(&self) -> Result<()> {
        match self.exit_status()? {
            Some(status) => {
                bail!("{} ended by itself ({status}); its log:\n{}", self.name(), self.log_tail())
            }
            None => Ok(()),
        }
    }

    /// True when it runs, and is not paused.
    pub(crate) fn can_answer(&self) -> bool {
        self.expect_running().is_ok() && !self.id().is_some_and(is_stopped)
    }

    fn process(&self) -> MutexGuard<'_, Option<Process>> {
        self.process.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn read_log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.launch.log).unwrap_or_default()).into_owned()
    }

    /// What it has printed since it was last started.
    pub(crate) fn output_since_start(&self) -> String {
        self.read_log().rsplit_once(START_MARK).map(|(_, output)| output.to_owned()).unwrap_or_default()
    }

    pub(crate) fn log_tail(&self) -> String {
        let log = self.read_log();
        let lines: Vec<&str> = log.lines().collect();
        let all = env::var_os("TESTKIT_LOGS").is_some_and(|value| value == "all");
        lines[if all { 0 } else { lines.len().saturating_sub(LOG_TAIL) }..].join("\n")
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("name", &self.name()).field("id", &self.id()).finish_non_exhaustive()
    }
}

fn spawn(launch: &Launch) -> Result<Process> {
    let log = File::options().create(true).append(true).open(&launch.log);
    let mut log = log.with_context(|| format!("cannot open the log {}", launch.log.display()))?;
    writeln!(log, "{START_MARK}{} {}", launch.program.display(), launch.args.join(" "))?;
    let errors = log.try_clone()?;
    let mut command = Command::new(&launch.program);
    command.args(&launch.args).envs(launch.env.iter().map(|(name, value)| (name, value)));
    Process::start(&launch.host.command(command), |command| {
        command.stdin(Stdio::null()).stdout(log).stderr(errors);
    })
}

/// Settings that a test adds, for all servers or for one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Extra(Vec<(Option<usize>, String)>);

impl Extra {
    pub(crate) fn push(&mut self, server: Option<usize>, setting: impl Into<String>) {
        self.0.push((server, setting.into()));
    }

    pub(crate) fn of(&self, i: usize) -> impl Iterator<Item = String> {
        self.0.iter().filter(move |(of, _)| of.is_none_or(|of| of == i)).map(|(_, setting)| setting.clone())
    }
}

/// The servers of one service, numbered from 0, ended when dropped.
///
/// Every method that takes a number panics when there is no such server.
#[derive(Debug)]
pub struct Servers {
    // Fields drop in order: the servers must end before their directory is removed.
    nodes: Vec<Arc<Node>>,
    /// The port for clients of each server.
    ports: Vec<Port>,
    folder: WorkDir,
}

impl Servers {
    /// Reserves a folder, and a port for clients on each host: see [`Host::port`]. No server runs yet.
    pub(crate) fn new(prefix: &str, hosts: &[Arc<Host>], usual_port: u16) -> Result<Self> {
        let ports = hosts.iter().map(|host| host.port(usual_port)).collect::<Result<_>>()?;
        Ok(Self { nodes: Vec::new(), ports, folder: WorkDir::new(prefix)? })
    }

    pub(crate) fn address(&self, i: usize) -> SocketAddr {
        self.ports[i].address()
    }

    /// The servers' client addresses, as `<ip>:<port>`.
    pub fn endpoints(&self) -> Vec<String> {
        self.ports.iter().map(|port| port.address().to_string()).collect()
    }

    /// The comma-separated [`endpoints`](Self::endpoints): the authority of a URL.
    pub fn authority(&self) -> String {
        self.endpoints().join(",")
    }

    pub(crate) fn start(&mut self, launch: Launch) -> Result<()> {
        self.nodes.push(Arc::new(Node::start(launch)?));
        Ok(())
    }

    /// Starts a server that does its work in child processes.
    pub(crate) fn start_with_children(&mut self, launch: Launch) -> Result<()> {
        self.nodes.push(Arc::new(Node { has_children: true, ..Node::start(launch)? }));
        Ok(())
    }

    /// How many servers there are, running or not.
    pub fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// The process of one server.
    ///
    /// # Panics
    /// When there is no such server.
    pub fn node(&self, i: usize) -> &Arc<Node> {
        &self.nodes[i]
    }

    /// SIGKILL. Its data stay, for a restart.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn kill(&self, i: usize) -> Result<()> {
        self.node(i).kill()
    }

    /// SIGSTOP: the server's connections stay open but silent.
    ///
    /// # Errors
    /// When the server is down.
    pub fn pause(&self, i: usize) -> Result<()> {
        self.node(i).pause()
    }

    /// SIGCONT.
    ///
    /// # Errors
    /// When the server is down.
    pub fn resume(&self, i: usize) -> Result<()> {
        self.node(i).resume()
    }

    /// Starts a server again with its data and ports, after a kill if it still runs, and returns at once.
    ///
    /// # Errors
    /// When the process cannot be started.
    pub fn restart_unready(&self, i: usize) -> Result<()> {
        self.node(i).restart()
    }

    /// The folder with the data and logs of all servers.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }
}

impl Drop for Servers {
    /// Prints the servers' logs if the test failed. It does so before any server is killed, so that the logs do not end
    /// with the others' complaints about that.
    fn drop(&mut self) {
        for node in self.nodes.iter().filter(|_| std::thread::panicking()) {
            eprintln!("---- {} ({}) ----\n{}\n----", node.name(), node.log().display(), node.log_tail());
        }
    }
}
