//! `elect status`.

use anyhow::Result;
use clap::Args;
use election::ElectionName;
use futures::future::try_join_all;
use serde::Serialize;

use crate::{
    exit,
    options::{Global, Role},
    output,
    state::{Candidate, Queue},
};

/// Prints who leads and who waits, in the order of the queue
///
/// The exit code is 0 if every election has a leader, and 1 if not. This command does not campaign.
///
/// On PostgreSQL and Kubernetes it waits to see the leader renew: up to a third of the TTL, or all of it if the leader is
/// dead.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// The elections' names
    #[arg(required = true, value_name = "ELECTION")]
    elections: Vec<ElectionName>,
}

#[derive(Serialize)]
struct Report<'a> {
    election: &'a str,
    #[serde(flatten)]
    queue: Queue,
}

impl Status {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        let coordinator = global.connect(Role::Observer).await?;
        let reads = self.elections.iter().map(ElectionName::as_str).map(async |election| {
            anyhow::Ok(Report { election, queue: coordinator.live_candidates(election).await?.into() })
        });
        let reports = try_join_all(reads).await?;
        // The session has no records, so it does no harm if it is left to expire.
        coordinator.close().await.ok();
        let lines = if global.json {
            reports.iter().map(serde_json::to_string).collect::<Result<_, _>>()?
        } else {
            table(&reports)
        };
        // The exit code must tell the answer even if nothing reads it.
        output::print(&lines.join("\n")).or_else(|error| error.downcast::<output::Unread>().map(drop))?;
        let all_led = reports.iter().all(|report| report.queue.state.leader().is_some());
        Ok(if all_led { exit::SUCCESS } else { exit::NO })
    }
}

fn table(reports: &[Report<'_>]) -> Vec<String> {
    let mut rows = vec![["ELECTION", "STATE", "ID", "TOKEN", "VALUE"].map(str::to_owned)];
    for Report { election, queue } in reports {
        let row = |state: &str, candidate: &Candidate, token: &str| {
            [election, state, &candidate.id, token, &candidate.value].map(output::printable)
        };
        rows.push(match queue.state.leader() {
            Some(leader) => row("leads", &leader.candidate, &leader.token.to_string()),
            None => row("vacant", &Candidate::new("-", b""), "-"),
        });
        rows.extend(queue.waiting.iter().map(|candidate| row("waits", candidate, "-")));
    }
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let [a, b, c, d] = [0, 1, 2, 3].map(width);
    let line = |[election, state, id, token, value]: &[String; 5]| {
        format!("{election:a$}  {state:b$}  {id:c$}  {token:d$}  {value}").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}
