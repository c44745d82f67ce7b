//! `elect revoke`: ends the session of a dead service, so that its successor need not wait for the TTL.

use std::{
    env,
    ffi::OsString,
    os::unix::fs::MetadataExt,
    path::{self, Path, PathBuf},
    process,
    time::Duration,
};

use anyhow::{Result, ensure};
use clap::Args;
use election_core::{
    backend::{LockHolder, url},
    session_file::{self, SessionFile},
};
use rustix::process::Signal;
use serde_json::json;

use crate::{
    exit,
    options::{Global, duration},
    output,
    supervise::{
        children::{Children, exit_code},
        dead_session::{NOT_FOUND, Outcome, Proof, SessionFiles},
        ended::Ended,
        exec::Exec,
        held_locks::HeldLocks,
        runtime_dir::RuntimeDir,
        signals::Signals,
    },
};

/// How long to keep trying to end the session after a signal, which may be the one that killed the service. This
/// includes the default linger.
const AFTER_SIGNAL: Duration = Duration::from_secs(2);

/// Ends the session of a crashed service, so that its successor need not wait for the TTL
///
/// Use it to wrap a service that uses the Rust library: elect revoke -- billing
///
/// The session is ended only if the service and all its descendants are proven dead. Otherwise the session
/// expires after its TTL. If the service connects through its own client, such as an sqlx pool, set ELECT_URL
/// to the same database or cluster. Soon after startup, the log says whether the session was found there.
///
/// Without COMMAND, `elect revoke` is meant to run after a systemd unit has stopped. It then ends the session
/// only if the unit's cgroup has no other process. Add Environment=ELECT_SESSION_FILE=FILE and
/// ExecStopPost=-elect revoke FILE to the unit.
#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// Waits this long after the service dies, so that its in-flight requests can complete
    /// [default: the service's `lock_linger` of 1s, at most one TTL]
    ///
    /// By default, there is no wait if COMMAND exits with 0 without being asked to, and leaves no process behind.
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    linger: Option<Duration>,
    /// The service's session file, passed to COMMAND in ELECT_SESSION_FILE
    /// [default: $ELECT_SESSION_FILE, or a temporary file]
    file: Option<PathBuf>,
    /// Catches the service's arguments if the user forgot `--`.
    #[arg(hide = true)]
    stray: Vec<OsString>,
    /// The service to run. When it exits, elect kills its descendants, ends its session, and exits with its
    /// code
    #[arg(last = true, required_unless_present = "file")]
    command: Vec<OsString>,
}

impl Revoke {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        ensure!(
            self.stray.is_empty() && !self.file.as_deref().is_some_and(is_program),
            "only a session file may come before `--`: to start a service, write `elect revoke -- COMMAND`"
        );
        match &self.file {
            Some(file) if self.command.is_empty() => self.after_unit(file, global).await,
            _ => {
                let mut signals = Signals::catch()?;
                let code = self.around_command(&mut signals, global).await?;
                Ok(signals.finish(code))
            }
        }
    }

    async fn around_command(&self, signals: &mut Signals, global: &Global) -> Result<u8> {
        let inherited = env::var_os(session_file::VARIABLE).filter(|it| !it.is_empty()).map(PathBuf::from);
        let dir;
        let path = if let Some(file) = self.file.clone().or(inherited) {
            SessionFile::new(file, "")?.path().to_owned()
        } else {
            dir = RuntimeDir::create()?;
            dir.path().join("session")
        };
        let mut children = Children::adopt()?;
        let (files, bystanders) = (files(path.clone(), global)?, children.bystanders());
        let locks = self.hold_locks();
        let mut command = Exec::command(&self.command, global);
        command.env(session_file::VARIABLE, &path);
        match &locks {
            Some(locks) => command.env(LockHolder::VARIABLE, locks.holder.encode()),
            // An outer `elect revoke` does not know our `--linger`.
            None => command.env_remove(LockHolder::VARIABLE),
        };
        children.start(&mut command)?;
        let (code, may_be_cut_off) = tokio::select! {
            biased;
            ended = supervise(&mut children, signals) => ended,
            never = files.watch(Proof::NoChildren(&bystanders)) => never,
        };
        let was_stopped =
            [Signal::INT, Signal::TERM].map(|signal| 128 + signal.as_raw()).contains(&code.into());
        if code > 128 && !was_stopped {
            files.warn_if_none_has_appeared();
        }
        let (bystanders, linger) =
            (children.bystanders(), self.linger.or((!may_be_cut_off).then_some(Duration::ZERO)));
        let interrupted = async {
            signals.stop_requested().await;
            tokio::time::sleep(AFTER_SIGNAL).await;
        };
        tokio::select! {
            biased;
            () = files.end_and_log(Proof::NoChildren(&bystanders), linger) => {}
            () = interrupted => tracing::warn!("interrupted by a signal: the session is left to expire after its TTL"),
        }
        Ok(code)
    }

    /// Only the death of PID 1 proves that all descendants are dead, so no other process holds the service's locks.
    fn hold_locks(&self) -> Option<HeldLocks> {
        if process::id() != 1 {
            return None;
        }
        let locks = HeldLocks::listen(self.linger.unwrap_or_default()).inspect_err(|error| {
            tracing::warn!("cannot hold the service's locks, so a restart of the container will wait for the TTL: {error:#}")
        });
        locks.ok()
    }

    async fn after_unit(&self, file: &Path, global: &Global) -> Result<u8> {
        let print = |outcome: &str, message: String| {
            let line = if global.json {
                json!({ "outcome": outcome, "message": message }).to_string()
            } else {
                message
            };
            // Ignore write errors: `main` would turn a closed standard output into exit code 0, hiding a
            // refusal.
            let _ = output::print(&line);
        };
        let files = files(path::absolute(file)?, global)?;
        let outcomes = files.end(Proof::EmptyCgroup, self.linger).await;
        if outcomes.is_empty() {
            print("no_file", format!("no session to end: the session file {file:?} does not exist"));
        }
        let mut code = Ok(exit::SUCCESS);
        for outcome in outcomes {
            match outcome {
                Ok(Outcome::Ended) => print("ended", "the session has ended".into()),
                Ok(Outcome::NotFound) => print("not_found", NOT_FOUND.into()),
                Ok(Outcome::Refused(why)) => {
                    print(
                        "refused",
                        format!("refused to end the session, so it will expire after its TTL: {why:#}"),
                    );
                    code = code.and(Ok(exit::NO));
                }
                Err(error) => code = code.and(Err(error)),
            }
        }
        code
    }
}

fn is_program(name: &Path) -> bool {
    let dirs = env::var_os("PATH").unwrap_or_default();
    // Look only at the first path that exists, because a session file may have the same name as its service.
    let mut paths = [name.into()].into_iter().chain(env::split_paths(&dirs).map(|dir| dir.join(name)));
    paths.find_map(|path| path.metadata().ok()).is_some_and(|file| file.is_file() && file.mode() & 0o111 != 0)
}

fn files(path: PathBuf, global: &Global) -> Result<SessionFiles> {
    SessionFiles::new(path, global.url().ok().map(|given| url::without(given, "session_file")))
}

/// Forwards signals to the command. Once no descendant is left, returns the exit code, and whether the command's work
/// may have been cut off.
async fn supervise(children: &mut Children, signals: &mut Signals) -> (u8, bool) {
    let mut ended = Ended::default();
    let status = loop {
        tokio::select! {
            biased;
            signal = signals.next() => {
                ended.was_signalled |= signal.asks_to_stop();
                signal.pass_on(children.main());
            }
            status = children.main_ended() => break status,
        }
    };
    let code = exit_code(status);
    (ended.code, ended.left_processes) = (Some(code), children.any_left());
    // Kill without a grace time: the session is no longer renewed, and this process does not know its
    // deadline.
    if ended.left_processes {
        let pids = children.signal_all(Signal::KILL);
        tracing::warn!(event = "killed", ?pids, "the command has left processes behind: sent SIGKILL");
    }
    children.kill_all().await;
    (code, ended.may_be_cut_off())
}
