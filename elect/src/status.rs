//! `elect status`.

use anyhow::Result;
use clap::Args;
use election::ElectionName;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use crate::{
    exit,
    options::{Global, Role},
    output,
    state::{Candidate, Queue},
    ticks::Ticks,
};

/// How many elections are read at a time. Each read may wait for a renewal.
const AT_A_TIME: usize = 256;

/// Prints who leads and who waits, in the order of the queue, and the ticks of scheduled jobs
///
/// The exit code is 1 if an ELECTION that you name has no leader. This command does not campaign.
///
/// On PostgreSQL and Kubernetes it waits to see the leader renew: up to a third of the TTL, or all of it if the leader is
/// dead.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// The elections' names [default: all that have a candidate or a checkpoint]
    #[arg(value_name = "ELECTION")]
    elections: Vec<ElectionName>,
}

#[derive(Serialize)]
struct Report<'a> {
    election: &'a str,
    #[serde(flatten)]
    queue: Queue,
    #[serde(skip_serializing_if = "Option::is_none")]
    ticks: Option<Ticks>,
}

impl Status {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        let coordinator = global.connect(Role::Observer).await?;
        let is_listing = self.elections.is_empty();
        let elections = if is_listing { coordinator.elections().await? } else { self.elections };
        let reads = elections.iter().map(ElectionName::as_str).map(async |election| {
            let queue = coordinator.live_candidates(election).await?.into();
            anyhow::Ok(Report { election, queue, ticks: Ticks::read(&*coordinator, election).await? })
        });
        let reports: Vec<_> = stream::iter(reads).buffered(AT_A_TIME).try_collect().await?;
        // The session has no records, so it does no harm if it is left to expire.
        coordinator.close().await.ok();
        let lines = if global.json {
            reports.iter().map(serde_json::to_string).collect::<Result<_, _>>()?
        } else {
            [queues(&reports), schedules(&reports)].concat()
        };
        // The exit code must tell the answer even if nothing reads it.
        let printed = lines.iter().try_for_each(|line| output::print(line));
        printed.or_else(|error| error.downcast::<output::Unread>().map(drop))?;
        let all_led = reports.iter().all(|report| report.queue.state.leader().is_some());
        Ok(if all_led || is_listing { exit::SUCCESS } else { exit::NO })
    }
}

fn queues(reports: &[Report<'_>]) -> Vec<String> {
    let mut rows = vec![["ELECTION", "STATE", "ID", "PRIORITY", "TOKEN", "VALUE"].map(str::to_owned)];
    for Report { election, queue, .. } in reports {
        let row = |state: &str, Candidate { id, value, priority }: &Candidate, token: &str| {
            [election, state, id, &priority.to_string(), token, value].map(output::printable)
        };
        rows.push(match queue.state.leader() {
            Some(leader) => row("leads", &leader.candidate, &leader.token.to_string()),
            None => [election, "vacant", "-", "-", "-", ""].map(str::to_owned),
        });
        rows.extend(queue.waiting.iter().map(|candidate| row("waits", candidate, "-")));
    }
    table(&rows)
}

/// A second table, if an election has a schedule.
fn schedules(reports: &[Report<'_>]) -> Vec<String> {
    let mut rows = vec![["ELECTION", "LAST TICK", "OUTCOME", "NEXT TICK", "SCHEDULE"].map(str::to_owned)];
    let mut problems = Vec::new();
    for Report { election, queue, ticks } in reports {
        let Some(Ticks { schedule, last, next, overdue, problem, .. }) = ticks else { continue };
        let (tick, outcome) = match last {
            None => ("-", "-".to_owned()),
            Some(last) if last.attempts <= 1 => (&*last.tick, last.outcome.clone()),
            Some(last) => (&*last.tick, format!("{} (attempt {})", last.outcome, last.attempts)),
        };
        let next = match last {
            Some(last) if last.outcome == "started" && queue.state.leader().is_none() => {
                format!("{tick} (unfinished)")
            }
            _ => format!("{}{}", next.as_deref().unwrap_or("-"), if *overdue { " (overdue)" } else { "" }),
        };
        rows.push([election, tick, &outcome, &next, schedule].map(output::printable));
        problems.extend(problem.iter().map(|problem| format!("{election}: {problem}")));
    }
    if rows.len() == 1 { Vec::new() } else { [vec![String::new()], table(&rows), problems].concat() }
}

/// Aligns the columns. The last one may be long, and is not padded.
fn table<const N: usize>(rows: &[[String; N]]) -> Vec<String> {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..N - 1).map(width).chain([0]).collect();
    let line = |row: &[String; N]| {
        let cells: Vec<String> =
            row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}
