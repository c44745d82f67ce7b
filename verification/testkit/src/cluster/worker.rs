//! [`Worker`]: a handle to one worker process, which runs on a simulated host and may have a faked clock.

use std::{
    fs::{self, OpenOptions},
    io::Write,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use election_core::ElectionName;
use history::{Event, Op, Phase, Stamp, wall_ns};

use super::{Settings, history_tail};
use crate::{
    need,
    net::Host,
    ports::Port,
    process::Process,
    proxy::{Proxy, ProxyThread},
    server::{Launch, Node},
    until,
    worker::Mode,
};

/// How long a worker may take to resign and close.
const ENDS_WITHIN: Duration = Duration::from_secs(90);

/// The file name suffix of the library that simulates a suspend.
pub(crate) const SUSPEND_LIBRARY: &str = ".suspend.so";

/// The first port of a worker's proxies, on its host's loopback.
const FIRST_PROXY: u16 = 9001;

/// The clocks of a worker.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Clock {
    /// The real clocks.
    #[default]
    True,
    /// All clocks run at this rate from the worker's start.
    Rate(f64),
    /// The wall clock can be stepped: see `Worker::step_clock`.
    Steppable,
    /// A suspend of its machine can be simulated: see `Worker::has_slept`.
    Suspendable,
}

fn faketime() -> Result<PathBuf> {
    need::faketime().context("there is no libfaketime: cargo xtask setup")
}

/// The variables with which a process takes the offset of its wall clock from `file`. Its other clocks stay true.
pub(crate) fn steppable_wall_clock(file: &Path) -> Result<Vec<(&'static str, String)>> {
    step_wall_clock(file, 0)?;
    Ok(vec![
        ("LD_PRELOAD", faketime()?.display().to_string()),
        ("FAKETIME_TIMESTAMP_FILE", file.display().to_string()),
        ("FAKETIME_CACHE_DURATION", "1".to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
    ])
}

/// Sets the offset of a [steppable](steppable_wall_clock) wall clock. Its process sees that within a second.
pub(crate) fn step_wall_clock(file: &Path, seconds: i64) -> Result<()> {
    // Replace the file atomically, so that libfaketime never reads half a line.
    let new = file.with_extension("new");
    fs::write(&new, format!("{seconds:+}\n"))?;
    fs::rename(&new, file).with_context(|| format!("cannot write {}", file.display()))
}

/// A proxy to each server, on the worker's host.
pub(super) struct Links {
    proxies: Vec<Proxy>,
    _thread: ProxyThread,
}

pub(super) async fn links(servers: &[String], host: &Host) -> Result<Option<Links>> {
    let (thread, mut proxies) = (host.proxy_thread()?, Vec::new());
    for (port, server) in (FIRST_PROXY..).zip(servers) {
        proxies.push(Proxy::at(&thread, Port::at(Ipv4Addr::LOCALHOST.into(), port), server).await?);
    }
    Ok(Some(Links { proxies, _thread: thread }))
}

impl Links {
    pub(super) fn authority(&self) -> String {
        self.proxies.iter().map(Proxy::endpoint).collect::<Vec<_>>().join(",")
    }
}

/// The arguments of a `testkit-worker`.
pub(super) fn arguments(
    settings: &Settings,
    id: &str,
    mode: Mode,
    url: String,
    election: &str,
) -> Vec<String> {
    let args = [
        // With the default linger, a short session could expire before a restarted worker ends it.
        ("url", url + "&lock_linger=0s"),
        ("election", election.to_owned()),
        ("id", id.to_owned()),
        ("history", settings.histories().join(format!("{id}.jsonl")).display().to_string()),
        ("sink", settings.sink().display().to_string()),
        ("mode", if mode == Mode::Lead { "lead" } else { "observe" }.to_owned()),
        ("seed", settings.seed.to_string()),
    ];
    let shards = settings.shards.map(|shards| ("shards", shards.to_string()));
    let args = args.into_iter().chain(shards).flat_map(|(name, value)| [format!("--{name}"), value]);
    let flags = [
        (settings.jobs, "--jobs"),
        (settings.quiet, "--save-every=1day"),
        (settings.steadfast, "--resign=0"),
        (settings.steadfast, "--drop=0"),
        // A cancelled `lead` may have won by then.
        (settings.steadfast, "--cancel=0"),
    ];
    args.chain(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag.to_owned())).collect()
}

/// A process that campaigns or observes on its own host, and keeps its id across restarts.
#[derive(derive_more::Display)]
#[display("{id}")]
pub struct Worker {
    id: String,
    host: Arc<Host>,
    mode: Mode,
    url: String,
    election: String,
    links: Option<Links>,
    settings: Arc<Settings>,
    /// Whether its command line is fixed, so that it cannot be restarted with faked clocks. True for a member of a Raft
    /// group, and for a candidate of another library.
    is_fixed: bool,
    node: Mutex<Option<Arc<Node>>>,
}

impl Worker {
    /// A worker that is a client of the service. It is not started yet.
    pub(super) fn new(
        id: String,
        mode: Mode,
        host: Arc<Host>,
        url: String,
        links: Option<Links>,
        election: &ElectionName,
        settings: &Arc<Settings>,
    ) -> Self {
        let (election, settings) = (election.to_string(), settings.clone());
        Self { id, host, mode, url, election, links, settings, is_fixed: false, node: Mutex::default() }
    }

    /// Wraps a process that is already running.
    pub(crate) fn fixed(id: String, host: Arc<Host>, node: Arc<Node>, settings: &Arc<Settings>) -> Self {
        let (mode, url, election, settings) = (Mode::Lead, String::new(), String::new(), settings.clone());
        let node = Mutex::new(Some(node));
        Self { id, host, mode, url, election, links: None, settings, is_fixed: true, node }
    }

    /// The candidate's or observer's id.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Where it runs.
    pub fn host(&self) -> &Arc<Host> {
        &self.host
    }

    /// Whether it is a client of this library. Only those can have faked clocks.
    pub(crate) fn is_client(&self) -> bool {
        !self.is_fixed
    }

    /// Its proxies, in the order of the servers; empty if it connects directly.
    pub fn links(&self) -> &[Proxy] {
        self.links.as_ref().map_or(&[], |links| &links.proxies)
    }

    /// The id of the running process.
    pub fn pid(&self) -> Option<u32> {
        self.node().as_ref().and_then(|node| node.id())
    }

    fn history(&self) -> PathBuf {
        self.settings.histories().join(format!("{}.jsonl", self.id))
    }

    /// The recent lines of its history.
    fn recent(&self) -> Result<Vec<Event>> {
        history_tail::tail(&self.history())
    }

    /// The file that shows its activity: its history, or the output of another library's candidate.
    pub(crate) fn output(&self) -> Result<PathBuf> {
        let is_ours = !self.is_fixed || self.settings.members;
        if is_ours { Ok(self.history()) } else { self.with_node(|node| Ok(node.log().to_owned())) }
    }

    /// The token that it led with at `moment`, according to its history. For another library's candidate, the time of
    /// its last action.
    pub(crate) fn led_at(&self, moment: Stamp) -> Result<Option<u64>> {
        let events = history_tail::tail_since(&self.history(), moment)?;
        if events.is_empty() && self.is_fixed {
            let output = self.node().as_ref().map(|node| node.output_since_start()).unwrap_or_default();
            return Ok(history_tail::last_act(&output, moment));
        }
        Ok(history_tail::last_claim(&events, moment))
    }

    /// The rate of its deadline clock relative to real time, from its checks after `since`. `None` if it has not led
    /// for long enough.
    pub(crate) fn clock_rate(&self, since: Stamp) -> Result<Option<f64>> {
        Ok(history_tail::clock_rate(&self.recent()?, since))
    }

    /// How many seconds its wall clock was ahead of the true one at its last successful check; `None` if it does not lead.
    pub(crate) fn wall_clock_off(&self) -> Result<Option<f64>> {
        let events = self.recent()?;
        let (now, wall) = (Stamp::now(), wall_ns());
        Ok(history_tail::last_claim(&events, now)
            .and_then(|_| history_tail::wall_clock_off(&events, now, wall)))
    }

    /// Starts it, after a SIGKILL if it runs.
    ///
    /// # Errors
    /// When it cannot be started, or its clocks cannot be faked.
    pub fn start(&self, clock: Clock) -> Result<()> {
        let mut node = self.node();
        if self.is_fixed {
            ensure!(clock == Clock::True, "{self} is not a client, so its clocks cannot be faked");
            return node.as_ref().context("a fixed worker has a process")?.restart();
        }
        if let Some(node) = node.take() {
            node.kill()?;
        }
        *node = Some(Arc::new(Node::start(self.launch(clock)?)?));
        Ok(())
    }

    fn launch(&self, clock: Clock) -> Result<Launch> {
        let url = match clock {
            // A slow clock is safe only within the configured drift bound, so raise the bound to cover this rate.
            Clock::Rate(rate) if rate < 1.0 => format!("{}&drift={:.2}", self.url, 1.0 - rate + 0.01),
            _ => self.url.clone(),
        };
        // A worker with a faked clock must wait for its turn and then keep leading, or the fault would miss.
        let steadfast = self.settings.steadfast || clock != Clock::True;
        let settings = Settings { steadfast, ..Settings::clone(&self.settings) };
        let args = arguments(&settings, &self.id, self.mode, url, &self.election);
        Ok(Launch {
            name: self.id.clone(),
            program: self.settings.programs.worker.clone(),
            args,
            env: self.environment(clock)?,
            log: self.settings.folder.join(format!("{}.log", self.id)),
            host: self.host.clone(),
        })
    }

    fn environment(&self, clock: Clock) -> Result<Vec<(String, String)>> {
        let file = self.clock_file().display().to_string();
        let (library, variables) = match clock {
            Clock::True => (None, vec![]),
            Clock::Rate(rate) => (Some(faketime()?), vec![("FAKETIME", format!("+0 x{rate}"))]),
            Clock::Steppable => (None, steppable_wall_clock(&self.clock_file())?),
            Clock::Suspendable => {
                self.has_slept(Duration::ZERO)?;
                (Some(self.suspend_library()?), vec![("ELECTION_SUSPENDED", file)])
            }
        };
        let preload = library.map(|library| ("LD_PRELOAD", library.display().to_string()));
        let all = [("RUST_LOG", "warn".to_owned())].into_iter().chain(preload).chain(variables);
        Ok(all.map(|(name, value)| (name.to_owned(), value)).collect())
    }

    /// Compiles the library that simulates a suspend. libfaketime cannot fake `CLOCK_MONOTONIC` without
    /// `CLOCK_BOOTTIME`.
    fn suspend_library(&self) -> Result<PathBuf> {
        let file = |ending: &str| self.settings.folder.join(format!("{}{ending}", self.id));
        let (source, library) = (file(".suspend.c"), file(SUSPEND_LIBRARY));
        fs::write(&source, include_str!("suspend.c"))?;
        let mut compiler = Command::new("cc");
        compiler.args(["-O1", "-Wall", "-Werror", "-shared", "-fPIC", "-o"]).arg(&library).arg(&source);
        let output = compiler.output().context("cannot run cc, which cargo needs as well")?;
        ensure!(output.status.success(), "{}: {}", source.display(), String::from_utf8_lossy(&output.stderr));
        Ok(library)
    }

    fn clock_file(&self) -> PathBuf {
        self.settings.folder.join(format!("{}.clock", self.id))
    }

    /// Offsets the wall clock of a [`Clock::Steppable`] worker by `seconds`. The worker sees that within a second.
    pub(crate) fn step_clock(&self, seconds: i64) -> Result<()> {
        step_wall_clock(&self.clock_file(), seconds)
    }

    /// Sets the total time that a paused [`Clock::Suspendable`] worker has been suspended. Its `CLOCK_MONOTONIC`, and
    /// so its timers, fall behind by that much.
    pub(crate) fn has_slept(&self, slept: Duration) -> Result<()> {
        let (file, ns) = (self.clock_file(), u64::try_from(slept.as_nanos())?);
        // Overwrite the file in place, because the worker has it memory-mapped.
        let mut open = OpenOptions::new().write(true).create(true).truncate(false).open(&file)?;
        open.write_all(&ns.to_ne_bytes()).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Asks it to stop campaigning, and waits until it has. Its session stays open, so that leftover records remain
    /// visible, and a member keeps serving. Does nothing if it is not running.
    pub(crate) async fn retire(&self) -> Result<()> {
        if self.pid().is_none() {
            return Ok(());
        }
        self.wait_for("to begin", |event| event.op != Op::Run).await?;
        self.with_node(|node| node.with_process(Process::user_signal))?;
        self.wait_for("to stop campaigning", |event| (event.op, event.phase) == (Op::Run, Phase::Info)).await
    }

    /// Asks it to resign and close, and waits until it has ended. Does nothing when it does not run.
    ///
    /// # Errors
    /// When it does not end in time, or ends with an error; the message has the end of its output.
    pub async fn end(&self) -> Result<()> {
        if self.pid().is_none() {
            return Ok(());
        }
        // Signal it only once it has installed its signal handlers, which it does before it connects.
        self.wait_for("to begin", |event| event.op != Op::Run).await?;
        self.with_node(Node::interrupt)?;
        let ended =
            until(format!("the end of {self}"), ENDS_WITHIN, || async { self.with_node(Node::exit_status) });
        let status = ended.await.with_context(|| self.log_tail())?;
        ensure!(status.success(), "{self} ended with {status}; its output:\n{}", self.log_tail());
        self.with_node(Node::kill)
    }

    /// Waits until the present process has recorded such an event.
    async fn wait_for(&self, what: &str, matches: impl Fn(&Event) -> bool) -> Result<()> {
        until(format!("{self} {what}"), ENDS_WITHIN, || async {
            self.with_node(Node::expect_running)?;
            let (events, pid) = (self.recent()?, self.pid());
            Ok(events.iter().any(|event| Some(event.pid) == pid && matches(event)).then_some(()))
        })
        .await
    }

    /// Calls `act` with its process.
    ///
    /// # Errors
    /// If it was never started, or `act` fails.
    pub fn with_node<T>(&self, act: impl FnOnce(&Node) -> Result<T>) -> Result<T> {
        act(self.node().as_ref().with_context(|| format!("{self} was never started"))?)
    }

    fn log_tail(&self) -> String {
        self.node().as_ref().map(|node| node.log_tail()).unwrap_or_default()
    }

    fn node(&self) -> MutexGuard<'_, Option<Arc<Node>>> {
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::{Backend, cluster::Programs, worker::Args};

    #[test]
    fn members_are_steadfast_and_quiet_too() {
        let programs = Programs { worker: "w".into(), raft_node: "r".into(), paxos_node: "p".into() };
        let settings = Settings::new(Backend::Raft, programs, Path::new("folder"), 0);
        let settings = Settings { steadfast: true, quiet: true, ..settings };
        let args = arguments(&settings, "member-0", Mode::Lead, "url".into(), "election");
        let args = Args::try_parse_from(["worker".to_owned()].into_iter().chain(args)).unwrap();
        assert_eq!([args.resign, args.drop, args.cancel], [0.0; 3]);
        assert_eq!(args.save_every, Duration::from_hours(24));
    }
}
