//! [`Supervised`]: times the failover after a crash of a leader that `elect` supervises. `elect` ends the
//! dead leader's session, so this failover waits for the linger instead of the TTL.

use std::{process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use election::Coordinator;
use rustix::process::{Pid, Signal, kill_process};
use testkit::{READY_WITHIN, WorkDir, process::LineProcess, until};

use crate::{clock, environment::Environment, handover::wait_for_queue};

const ELECTION: &str = "supervised";

/// How long the waiting candidate gets to set its watch, after its record has appeared.
const SETTLE: Duration = Duration::from_millis(100);

/// A command prefix that prints its process id and then executes the remaining arguments in the same process.
const TELL_PID: [&str; 4] = ["sh", "-c", r#"echo $$; exec "$@""#, "sh"];

/// The `elect` subcommand that ends the killed process's session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Supervisor {
    /// `elect run`, whose COMMAND is killed. The timer stops when the next leader's COMMAND has printed a
    /// line.
    Run,
    /// Like `Run`, with `--linger 0s`.
    RunWithoutLinger,
    /// `elect revoke FILE -- SERVICE`, with a `driver` as the service. The timer stops when the next `driver`
    /// has printed that it leads.
    Revoke,
}

/// An election with a supervised leader. On Raft the candidates are clients, so the kill does not hit the
/// Raft leader.
pub(super) struct Supervised {
    leader: Option<Candidate>,
    supervisor: Supervisor,
    local: Coordinator,
}

struct Candidate {
    elect: LineProcess,
    /// The supervised process, once it runs.
    pid: Option<Pid>,
    _dir: WorkDir,
}

impl Supervised {
    /// Starts the first leader.
    pub(super) async fn start(environment: &Environment, supervisor: Supervisor) -> Result<Self> {
        let mut this = Self { leader: None, supervisor, local: environment.local().await? };
        let mut leader = this.candidate(environment).await?;
        leader.leads().await?;
        this.leader = Some(leader);
        Ok(this)
    }

    /// Runs one failover, and returns the time from SIGKILL until this process reads that the next candidate
    /// leads.
    pub(super) async fn failover(&mut self, environment: &Environment) -> Result<Duration> {
        let mut next = self.candidate(environment).await?;
        wait_for_queue(&self.local, ELECTION, 2).await?;
        tokio::time::sleep(SETTLE).await;
        environment.shift_poll_phase().await;
        let leader = self.leader.take().context("no leader")?;
        ensure!(leader.elect.exit_status()?.is_none(), "not exercised: the leader exited before the kill");
        let killed = clock::now_ns();
        kill_process(leader.pid.context("the leader's process id is unknown")?, Signal::KILL)?;
        next.leads().await?;
        let took = clock::since(killed);
        until("the supervisor to end", READY_WITHIN, || async { leader.elect.exit_status() }).await?;
        self.leader = Some(next);
        Ok(took)
    }

    async fn candidate(&self, environment: &Environment) -> Result<Candidate> {
        let (url, dir) = (environment.url()?, WorkDir::new("supervised-")?);
        let elect = environment.driver().with_file_name("bench-elect");
        ensure!(cfg!(feature = "elect"), "the scenario `elect` needs `--features elect`");
        let mut command = Command::new(elect);
        if self.supervisor != Supervisor::Revoke {
            let linger = (self.supervisor == Supervisor::RunWithoutLinger).then_some("--linger=0s");
            command.args(["run", "--url", &url]).args(linger);
            command.args([ELECTION, "--"]).args(TELL_PID).args(["sleep", "1d"]);
            return Ok(Candidate { elect: LineProcess::start(&command)?, pid: None, _dir: dir });
        }
        let file = dir.path().join("session").display().to_string();
        let backend = environment.setting().backend;
        command.args(["revoke", &file, "--"]).args(TELL_PID).arg(environment.driver());
        command.args([backend.name(), "candidate", "--election", ELECTION, "--url", &url]);
        let mut elect = LineProcess::start(&command)?;
        let pid = read_pid(&mut elect).await?;
        elect.write("campaign supervised")?;
        Ok(Candidate { elect, pid: Some(pid), _dir: dir })
    }
}

impl Candidate {
    async fn leads(&mut self) -> Result<()> {
        if self.pid.is_none() {
            self.pid = Some(read_pid(&mut self.elect).await?);
            return Ok(());
        }
        self.elect.find(READY_WITHIN, |line| Ok(line.contains(r#""ev":"leader""#).then_some(()))).await
    }
}

async fn read_pid(elect: &mut LineProcess) -> Result<Pid> {
    Pid::from_raw(elect.read(READY_WITHIN).await?.parse()?).context("the child printed an invalid PID")
}
