//! `elect checkpoint`.

use std::ffi::OsString;

use anyhow::{Result, ensure};
use clap::{ArgGroup, Args};
use election::{
    Candidate, Coordinator, ElectionName,
    schedule::{self, Rewound, WallClock},
};
use serde_json::json;

use crate::{
    exit,
    options::{Global, Role},
    output,
};

/// Prints or saves the checkpoint: a value of up to 4 KiB that a leader leaves for its successors
///
/// With ELECTION, prints that election's checkpoint as it is stored. This works from any machine.
///
/// Without ELECTION, call it from the COMMAND of `elect run` or `elect cron`. It then loads or saves under
/// that leadership, even while COMMAND is being stopped. Under `elect cron`, the value is the job's cursor:
/// the part of the checkpoint, up to 2 KiB, that is reserved for COMMAND. It is empty at the start of each
/// tick, unless `elect cron` has --keep-checkpoint.
///
/// The value is printed as it was saved, without a trailing newline. It is empty if nothing was ever saved.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("action").args(["save", "remove", "rewind"]))]
pub(crate) struct Checkpoint {
    /// Name of the election [default: the election of the calling COMMAND]
    election: Option<ElectionName>,
    /// Saves VALUE, or standard input if VALUE is -. Only inside COMMAND. Exit code 0 means that later
    /// leaders will see it
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    save: Option<OsString>,
    /// Removes the checkpoint of an ELECTION that is no longer used. Fails while the election has candidates
    #[arg(long, requires = "election")]
    remove: bool,
    /// Resets a schedule to the current time, after a wrong clock has recorded a tick in the future
    ///
    /// Check this machine's clock first: if it is behind, finished ticks will run again.
    #[arg(long, requires = "election")]
    rewind: bool,
}

impl Checkpoint {
    /// Returns whether the subcommand connects to the coordination service, rather than to the supervising
    /// `elect`.
    pub(crate) fn needs_service(&self) -> bool {
        self.election.is_some()
    }

    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        let Some(election) = &self.election else { return self.ask_supervisor(global) };
        ensure!(
            self.save.is_none(),
            "only the leader saves the checkpoint: use `--save` without ELECTION, inside the COMMAND of `elect run` or `elect cron`"
        );
        let coordinator =
            global.connect(if self.remove || self.rewind { Role::Operator } else { Role::Observer }).await?;
        let done = self.administer(&coordinator, election.as_str(), global).await;
        coordinator.close().await.ok();
        done.map(|()| exit::SUCCESS)
    }

    async fn administer(&self, coordinator: &Coordinator, election: &str, global: &Global) -> Result<()> {
        if (self.remove || self.rewind)
            && coordinator.checkpoint(election).await.is_ok_and(|checkpoint| checkpoint.token.is_none())
        {
            tracing::warn!(election, "the election has no checkpoint: check its name with `elect status`");
        }
        if self.remove {
            return Ok(coordinator.remove_checkpoint(election).await?);
        }
        if !self.rewind {
            let saved = coordinator.checkpoint(election).await?;
            let job = schedule::State::read(&saved).ok().flatten();
            let may_be_stale = saved.may_be_stale || job.is_some_and(|job| job.cursor_may_be_stale);
            return print(&saved.value, saved.token.map(|token| token.get()), may_be_stale, global);
        }
        let candidate = Candidate::new("elect-rewind")?;
        let rewound = schedule::rewind(coordinator, election, candidate, &WallClock::system()).await?;
        output::print(&match rewound {
            _ if global.json => {
                let (from, to) = rewound.map(|rewound| (rewound.from, rewound.to)).unzip();
                json!({ "election": election, "rewound": from, "to": to }).to_string()
            }
            Some(Rewound { from, to, .. }) => format!(
                "{election}: discarded the future tick {from}; the schedule resumes from {to}, according to this machine's clock"
            ),
            None => format!("{election}: nothing to rewind: no recorded tick is in the future"),
        })
    }

    #[cfg(not(target_os = "linux"))]
    fn ask_supervisor(self, _: &Global) -> Result<u8> {
        Err(crate::needs_linux::refusal("`elect checkpoint` without ELECTION"))
    }

    #[cfg(target_os = "linux")]
    fn ask_supervisor(self, global: &Global) -> Result<u8> {
        use crate::supervise::checkpoint_socket::{self, Reply, Request, VARIABLE};
        use anyhow::{Context, anyhow};
        let address = std::env::var(VARIABLE).ok().with_context(|| {
            let or = if self.save.is_some() { "" } else { "specify ELECTION, or " };
            format!("`{VARIABLE}` is not set: {or}use `elect checkpoint` inside the COMMAND of `elect run` or `elect cron`")
        })?;
        let request = self.save.map(value_of).transpose()?.map_or(Request::Load, Request::Save);
        match checkpoint_socket::ask(&address, &request)? {
            Reply::Loaded(loaded) => print(&loaded.value, loaded.token, loaded.may_be_stale, global)?,
            Reply::Saved => {}
            Reply::Failed { code, message } => {
                output::error(&anyhow!(message), global.json);
                return Ok(code);
            }
        }
        Ok(exit::SUCCESS)
    }
}

#[cfg(target_os = "linux")]
fn value_of(argument: OsString) -> Result<Vec<u8>> {
    use anyhow::Context;
    use election::{MAX_CHECKPOINT_BYTES, schedule::MAX_CURSOR_BYTES};
    use std::io::{Read, stdin};
    let mut value = argument.into_encoded_bytes();
    if value == b"-" {
        value.clear();
        let mut input = stdin().take(MAX_CHECKPOINT_BYTES as u64 + 1);
        input.read_to_end(&mut value).context("cannot read the standard input")?;
    }
    ensure!(
        value.len() <= MAX_CHECKPOINT_BYTES,
        "the value of `--save` exceeds the limit of {MAX_CHECKPOINT_BYTES} bytes ({MAX_CURSOR_BYTES} under `elect cron`), \
         so the checkpoint is unchanged: store the data elsewhere and save its location"
    );
    Ok(value)
}

fn print(value: &[u8], token: Option<u64>, may_be_stale: bool, global: &Global) -> Result<()> {
    if may_be_stale {
        tracing::warn!("the checkpoint may be stale: the coordination service may have lost a later save");
    }
    if !global.json {
        return output::print_value(value);
    }
    let value = String::from_utf8_lossy(value);
    let token = token.map(|token| token.to_string());
    output::print(&json!({ "value": value, "token": token, "may_be_stale": may_be_stale }).to_string())
}
