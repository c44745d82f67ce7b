//! [`Supervised`]: two candidates under `elect`, whose leader is killed, to time a failover that does not wait for the TTL.

use std::{path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use election::Coordinator;
use rustix::process::{Pid, Signal, kill_process};
use testkit::{READY_WITHIN, WorkDir, process::LineProcess, until};

use crate::{clock, environment::Environment, handover::wait_for_queue};

const ELECTION: &str = "supervised";

/// How long the waiting candidate gets to set its watch, after its record has appeared.
const SETTLE: Duration = Duration::from_millis(100);

/// Prints its process id, and becomes the program in its arguments.
const TELL_PID: [&str; 4] = ["sh", "-c", r#"echo $$; exec "$@""#, "sh"];

/// What ends the session of the process that is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Supervisor {
    /// `elect run`, whose COMMAND is killed. The time ends when the next COMMAND, a shell, has printed a line.
    #[display("crash under elect run")]
    Run,
    /// `elect revoke FILE -- SERVICE`, around a `driver`. The time ends when the next `driver` has
    /// printed that it leads.
    #[display("crash under elect revoke")]
    Revoke,
}

/// The leader. On embedded Raft the candidates are clients, so the Raft leader survives.
pub struct Supervised {
    leader: Option<Candidate>,
    supervisor: Supervisor,
    elect: PathBuf,
    local: Coordinator,
}

struct Candidate {
    elect: LineProcess,
    /// The supervised process, once it runs.
    pid: Option<Pid>,
    _folder: WorkDir,
}

impl Supervised {
    /// Starts the first leader. `elect` is the path of that program.
    ///
    /// # Errors
    /// When it cannot be started, or does not lead.
    pub async fn start(environment: &Environment, supervisor: Supervisor, elect: &str) -> Result<Self> {
        let mut this =
            Self { leader: None, supervisor, elect: elect.into(), local: environment.local().await? };
        let mut leader = this.candidate(environment).await?;
        leader.leads().await?;
        this.leader = Some(leader);
        Ok(this)
    }

    /// One failover: from SIGKILL until this process hears that the next candidate leads.
    ///
    /// # Errors
    /// If no candidate takes over, or one does before the kill.
    pub async fn failover(&mut self, environment: &Environment) -> Result<Duration> {
        let mut next = self.candidate(environment).await?;
        wait_for_queue(&self.local, ELECTION, 2).await?;
        tokio::time::sleep(SETTLE).await;
        environment.shift_poll_phase().await;
        let leader = self.leader.take().context("no leader")?;
        ensure!(leader.elect.exit_status()?.is_none(), "not exercised: it had lost before the kill");
        let killed = clock::now_ns();
        kill_process(leader.pid.context("a leader without a process")?, Signal::KILL)?;
        next.leads().await?;
        let took = clock::since(killed);
        until("the supervisor to end", READY_WITHIN, || async { leader.elect.exit_status() }).await?;
        self.leader = Some(next);
        Ok(took)
    }

    async fn candidate(&self, environment: &Environment) -> Result<Candidate> {
        let (url, folder) = (environment.url()?, WorkDir::new("supervised-")?);
        let mut command = Command::new(&self.elect);
        if self.supervisor == Supervisor::Run {
            command.args(["run", "--url", &url, ELECTION, "--"]).args(TELL_PID).args(["sleep", "1d"]);
            return Ok(Candidate { elect: LineProcess::start(&command)?, pid: None, _folder: folder });
        }
        let file = folder.path().join("session").display().to_string();
        let backend = environment.setting().backend;
        command.args(["revoke", &file, "--"]).args(TELL_PID).arg(environment.driver());
        command.args([backend.name(), "candidate", "--election", ELECTION, "--url", &url]);
        let mut elect = LineProcess::start(&command)?;
        let pid = read_pid(&mut elect).await?;
        elect.write("campaign supervised")?;
        Ok(Candidate { elect, pid: Some(pid), _folder: folder })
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
    Pid::from_raw(elect.read(READY_WITHIN).await?.parse()?).context("process 0")
}
