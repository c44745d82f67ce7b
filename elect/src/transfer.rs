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

/// Asks the leader to step down, and prints who leads afterwards
///
/// The leader stops its work as at a shutdown, resigns, and joins the queue again, so two never lead at once. If the
/// target is unknown, ambiguous or dead, or a candidate before it does not yield, the leader is left alone. Without --to,
/// a dead candidate is passed over once its session has expired.
///
/// The exit code is 0 once the new leader has answered; for one of another library, its record must do. It is 1 if the
/// transfer is refused or the named target dies meanwhile, and 75 if it has not completed in time.
#[derive(Debug, Args)]
pub(crate) struct Transfer {
    /// The election
    election: ElectionName,
    /// The waiting candidate that is to lead [default: the next in the queue that is alive]
    #[arg(long, value_name = "ID")]
    to: Option<CandidateId>,
    /// How long to wait for the new leader. The old one's work must stop within this time
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = positive)]
    timeout: Duration,
}

impl Transfer {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        let (election, to) = (self.election.as_str(), self.to.as_ref().map(CandidateId::as_str));
        let mut elected = None;
        // Closing the session after Ctrl-C lets the next transfer begin at once.
        global
            .until_shutdown(Role::Observer, async |coordinator, shutdown| {
                tokio::select! {
                    () = shutdown => {}
                    leader = coordinator.transfer(election, to, self.timeout) => elected = Some(leader?),
                }
                Ok(())
            })
            .await?;
        let Some(election::Leader { id, value, token, .. }) = elected else {
            tracing::warn!("interrupted: a leader that was already asked still steps down");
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
