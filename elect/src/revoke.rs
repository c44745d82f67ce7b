//! `elect revoke`: ends the session of a dead service, so that its successor need not wait for the TTL.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use anyhow::Result;
use clap::Args;
use rustix::process::Signal;
use serde_json::json;

use crate::{
    exit,
    options::{Global, duration},
    output,
    supervise::{
        children::{Children, exit_code},
        dead_session::{self, Outcome, Proof},
        exec::Exec,
        signals::Signals,
    },
};

/// Ends the session of a service that has died, so that the next one leads at once
///
/// The service uses the library, with session_file=FILE in its URL. The session is ended only if the service and all
/// that it started are proven dead; otherwise it expires with its TTL. On PostgreSQL, this command needs the same PG*
/// variables as the service, and on S3 the same AWS_* variables: the file has only the URL.
///
/// In a systemd unit, the proof is that the unit's cgroup is empty: ExecStopPost=-elect revoke /run/billing/session
///
/// Anywhere else, such as in a container's entry point, let it start the service: elect revoke /run/billing/session -- billing
#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// Waits this long after the death, for requests that the service had already sent, such as 200ms
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    linger: Option<Duration>,
    /// The session file. It names the coordination service, and must belong to this user
    file: PathBuf,
    /// The service. When it ends, all that it started is killed, its session is ended, and its exit code is passed on
    #[arg(last = true)]
    command: Vec<OsString>,
}

impl Revoke {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        let linger = self.linger.unwrap_or_default();
        if !self.command.is_empty() {
            let mut signals = Signals::catch()?;
            let mut children = Children::adopt()?;
            children.start(&mut Exec::command(&self.command, global))?;
            let code = supervise(&mut children, &mut signals).await;
            dead_session::end_and_log(&self.file, Proof::NoChildren(&children.bystanders()), linger).await;
            return Ok(signals.finish(code));
        }
        let (code, outcome, message) = match dead_session::end(&self.file, Proof::EmptyCgroup, linger).await?
        {
            Outcome::Ended => (exit::SUCCESS, "ended", "the session has ended".to_owned()),
            Outcome::NoFile => {
                (exit::SUCCESS, "no_file", format!("no session: {:?} does not exist", self.file))
            }
            Outcome::Refused(why) => (exit::NO, "refused", format!("refused, so the TTL decides: {why:#}")),
        };
        let line =
            if global.json { json!({ "outcome": outcome, "message": message }).to_string() } else { message };
        // A closed output must not turn a refusal into success.
        let _ = output::print(&line);
        Ok(code)
    }
}

/// Returns the exit code of the command once no descendant is left.
async fn supervise(children: &mut Children, signals: &mut Signals) -> u8 {
    let status = loop {
        tokio::select! {
            biased;
            signal = signals.next() => signal.pass_on(children.main()),
            status = children.main_ended() => break status,
        }
    };
    // No grace time: the session is no longer renewed, and its deadline is unknown here.
    if children.any_left() {
        let pids = children.signal_all(Signal::KILL);
        tracing::warn!(event = "killed", ?pids, "the command has left processes behind: sent SIGKILL");
    }
    children.kill_all().await;
    exit_code(status)
}
