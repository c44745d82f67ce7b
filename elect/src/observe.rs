//! `elect observe`.

use anyhow::Result;
use clap::Args;
use election::{Coordinator, ElectionName};
use futures::{TryStreamExt, future::try_join_all};
use serde::Serialize;

use crate::{
    clock::Timestamp,
    exit,
    options::{Global, Role},
    output,
    shares::find_group,
    state::{self, Queue, State},
};

/// Prints the current leader, and then every change of leader
///
/// While the coordination service cannot be reached, the leader is reported as unknown. This command does not
/// campaign.
#[derive(Debug, Args)]
pub(crate) struct Observe {
    /// Names of the elections
    #[arg(required = true, value_name = "ELECTION")]
    elections: Vec<ElectionName>,
}

#[derive(Serialize)]
struct Change<'a> {
    at: Timestamp,
    election: &'a str,
    #[serde(flatten)]
    state: &'a State,
}

impl Observe {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        global
            .until_shutdown(Role::Observer, async |coordinator, shutdown| {
                let all =
                    self.elections.iter().map(|election| print_changes(coordinator, election, global.json));
                tokio::select! {
                    () = shutdown => Ok(()),
                    failed = try_join_all(all) => failed.map(drop),
                }
            })
            .await?;
        Ok(exit::SUCCESS)
    }
}

async fn print_changes(coordinator: &Coordinator, election: &ElectionName, json: bool) -> Result<()> {
    let elector = coordinator.elector(election.as_str())?;
    let mut states = state::follow(elector.clone());
    let mut last = None;
    while let Some(mut state) = states.try_next().await? {
        // A leader found at startup or after an outage may have died long ago, so confirm that it is alive.
        if state.leader().is_some() && matches!(last, None | Some(State::Unknown)) {
            let mut live = match coordinator.live_candidates(election.as_str()).await {
                Err(error) if error.is_retryable() => State::Unknown,
                listed => Queue::from(listed?).state,
            };
            // Events carry no priority, so clear it before comparing the two states.
            if let State::Elected(leader) = &mut live {
                leader.candidate.priority = 0;
            }
            if live != state {
                state = live;
                // Restart the stream, because its pending events may be older than the list.
                states = state::follow(elector.clone());
            }
        }
        // Check whether the name is a shard group. Skip this when a leader has just left: the name is then an
        // ordinary election, and the request would only delay the output.
        if state == State::Vacant
            && matches!(last, None | Some(State::Unknown | State::Group))
            && matches!(find_group(coordinator, election.as_str()).await, Ok(Some(_)))
        {
            state = State::Group;
        }
        if last.as_ref() != Some(&state) {
            let change = Change { at: Timestamp::now(), election: election.as_str(), state: &state };
            output::print(&if json { serde_json::to_string(&change)? } else { sentence(&change) })?;
        }
        last = Some(state);
    }
    Ok(())
}

fn sentence(Change { at, election, state }: &Change<'_>) -> String {
    let what = match state {
        State::Elected(leader) => leader.to_string(),
        State::Vacant => "no leader".to_owned(),
        State::Group => {
            format!(
                "a shard group: run `elect status {election}`, or observe a single shard, such as `{election}.shards.0`"
            )
        }
        State::Unknown => "unknown: the coordination service cannot be reached".to_owned(),
    };
    format!("{at} {election}: {what}")
}
