//! `elect transfer`.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use election::{CandidateId, ElectionName};
use serde_json::json;

use crate::{
    exit,
    options::{Global, Role, positive},
    output,
    state::{Candidate, Leader},
};

/// Asks the leader to step down, and prints the new leader
///
/// The leader stops its work as it would at shutdown, resigns, and rejoins the queue, so two candidates never
/// lead at once. The leader is not disturbed if the target is unknown, ambiguous or dead, or if a candidate
/// ahead of the target does not give up its place. Without --to, a dead candidate is skipped once its session
/// expires.
///
/// The exit code is 0 once the new leader has confirmed that it leads. A leader that uses another library
/// cannot confirm, so it is enough that the coordination service lists it as the leader. The exit code is 1
/// if the transfer is refused or the named target dies, and 75 if the transfer does not complete within
/// --timeout.
#[derive(Debug, Args)]
pub(crate) struct Transfer {
    /// Name of the election
    election: ElectionName,
    /// The waiting candidate that should lead [default: the next live candidate in the queue]
    #[arg(long, value_name = "ID")]
    to: Option<CandidateId>,
    /// How long to wait for the new leader. The old leader's work must stop within this time
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = positive)]
    timeout: Duration,
}

impl Transfer {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        let (election, to) = (self.election.as_str(), self.to.as_ref().map(CandidateId::as_str));
        let mut elected = None;
        // Close the session even after Ctrl-C, so that the next transfer can begin immediately.
        global
            .until_shutdown(Role::Operator, async |coordinator, shutdown| {
                tokio::select! {
                    () = shutdown => {}
                    leader = coordinator.transfer(election, to, self.timeout) => elected = Some(leader?),
                }
                Ok(())
            })
            .await?;
        let Some(election::Leader { id, value, token, .. }) = elected else {
            tracing::warn!(
                "the transfer was interrupted: if the leader was already asked to step down, it will still do so"
            );
            return Ok(exit::TRY_AGAIN);
        };
        let leader = Leader { candidate: Candidate::new(&id, &value), token };
        output::print(&if global.json {
            json!({ "election": election, "state": "elected", "leader": leader }).to_string()
        } else {
            format!("{election}: {leader}")
        })?;
        Ok(exit::SUCCESS)
    }
}
