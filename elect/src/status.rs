//! `elect status`.

use std::{collections::BTreeSet, sync::Arc};

use anyhow::Result;
use clap::Args;
use election::{
    Coordinator, ElectionName,
    schedule::Outcome,
    shards::{ShardGroup, group_of},
};
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use crate::{
    exit,
    options::{Global, Role},
    output,
    shares::{Shares, find_group},
    state::{Candidate, Queue, State},
    ticks::Ticks,
};

/// How many elections are read at a time. Each read may wait for a renewal.
const AT_A_TIME: usize = 256;

/// How many ranges of shards a row of the table has.
const RANGES: usize = 8;

/// A longer cell does not widen its column. Other clients' ids have any length, and padding panics above 65,535.
const WIDEST: usize = 256;

/// Prints who leads and who waits, the ticks of scheduled jobs, and the shares in shard groups
///
/// The exit code is 1 if an ELECTION that you name has no leader, or is a shard group in which a shard is vacant, or its
/// work keeps failing or does not stop. For a scheduled job it is 1 if the latest tick has failed, was interrupted or
/// skipped, or the next is overdue; one that runs with --once needs no leader between its ticks. This command does not
/// campaign.
///
/// On PostgreSQL, Kubernetes, Redis and S3 it waits to see the leader renew: up to a third of the TTL, or all of it if
/// the leader is dead.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// The names of elections or shard groups [default: all that have a candidate or a checkpoint]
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

impl Report<'_> {
    fn is_healthy(&self) -> bool {
        let has_leader = self.queue.state.leader().is_some();
        self.ticks.as_ref().map_or(has_leader, |ticks| ticks.is_healthy(has_leader))
    }
}

#[derive(Serialize)]
struct GroupReport {
    election: String,
    #[serde(flatten)]
    state: State,
    group: Shares,
    #[serde(skip)]
    handle: ShardGroup,
}

impl Status {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        let coordinator = global.connect(Role::Observer).await?;
        let is_listing = self.elections.is_empty();
        let elections = if is_listing { coordinator.elections().await? } else { self.elections };
        let names = elections.iter().map(ElectionName::as_str);
        let (reports, groups) = if is_listing {
            let groups =
                read_groups(&coordinator, names.clone().filter_map(group_of).collect(), is_listing).await?;
            let others = names.filter(|name| !groups.iter().any(|group| group.handle.has_election(name)));
            (read_elections(&*coordinator, others.collect(), is_listing).await?, groups)
        } else {
            // As in `elect serve`, a name stands for a group only while the election of that name has no candidate.
            let mut reports = read_elections(&*coordinator, names.collect(), is_listing).await?;
            let unused =
                reports.iter().filter(|report| report.queue.is_empty()).map(|report| report.election);
            let groups = read_groups(&coordinator, unused.collect(), is_listing).await?;
            reports.retain(|report| groups.iter().all(|group| group.election != report.election));
            (reports, groups)
        };
        // The session has no records, so it does no harm if it is left to expire.
        coordinator.close().await.ok();
        let lines = if global.json {
            let groups = groups.iter().map(serde_json::to_string);
            reports.iter().map(serde_json::to_string).chain(groups).collect::<Result<_, _>>()?
        } else {
            let queues = (groups.is_empty() || !reports.is_empty()).then(|| queues(&reports));
            let tables: Vec<_> =
                [queues, schedules(&reports), shares(&groups)].into_iter().flatten().collect();
            tables.join(&String::new())
        };
        // The exit code must tell the answer even if nothing reads it.
        let printed = lines.iter().try_for_each(|line| output::print(line));
        printed.or_else(|error| error.downcast::<output::Unread>().map(drop))?;
        let all_well =
            reports.iter().all(Report::is_healthy) && groups.iter().all(|report| report.group.is_healthy());
        Ok(if all_well || is_listing { exit::SUCCESS } else { exit::NO })
    }
}

/// In a listing, what cannot be read is logged and `None`, so that it does not hide the rest. An outage still fails it.
fn if_readable<T>(read: election::Result<T>, is_listing: bool) -> election::Result<Option<T>> {
    match read {
        Err(error) if is_listing && !error.is_retryable() => {
            tracing::warn!(%error, "an election cannot be read");
            Ok(None)
        }
        read => read.map(Some),
    }
}

async fn read_elections<'a>(
    coordinator: &dyn Coordinator,
    names: Vec<&'a str>,
    is_listing: bool,
) -> Result<Vec<Report<'a>>> {
    let reads = names.into_iter().map(async |election| {
        let candidates = if_readable(coordinator.live_candidates(election).await, is_listing)?;
        let queue = candidates.map(Queue::from).unwrap_or_default();
        anyhow::Ok(Report { election, queue, ticks: Ticks::read(coordinator, election).await? })
    });
    stream::iter(reads).buffered(AT_A_TIME).try_collect().await
}

/// Skips the names that are not those of shard groups.
async fn read_groups(
    coordinator: &Arc<dyn Coordinator>,
    names: BTreeSet<&str>,
    is_listing: bool,
) -> Result<Vec<GroupReport>> {
    let reads = names.into_iter().map(async |name| {
        let Some(handle) = find_group(coordinator, name).await? else { return Ok(None) };
        let Some(group) = if_readable(Shares::read(&handle).await, is_listing)? else { return Ok(None) };
        anyhow::Ok(Some(GroupReport { election: name.to_owned(), state: State::Group, group, handle }))
    });
    let found: Vec<_> = stream::iter(reads).buffered(AT_A_TIME).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

fn queues(reports: &[Report<'_>]) -> Vec<String> {
    let mut rows = vec![["ELECTION", "STATE", "ID", "PRIORITY", "TOKEN", "VALUE"].map(str::to_owned)];
    for Report { election, queue, .. } in reports {
        let row = |state: &str, Candidate { id, value, priority }: &Candidate, token: &str| {
            [election, state, id, &priority.to_string(), token, value].map(output::printable)
        };
        rows.push(match queue.state.leader() {
            Some(leader) => row("leads", &leader.candidate, &leader.token.to_string()),
            None if queue.state == State::Unknown => {
                [election, "unknown", "-", "-", "-", ""].map(str::to_owned)
            }
            None if queue.blocked_by.is_some() => [election, "blocked", "-", "-", "-", ""].map(str::to_owned),
            None => [election, "vacant", "-", "-", "-", ""].map(str::to_owned),
        });
        rows.extend(queue.waiting.iter().map(|candidate| row("waits", candidate, "-")));
    }
    let blocked = reports.iter().filter_map(|Report { election, queue, .. }| {
        Some(output::printable(&format!("{election}: {}", queue.blocked_by.as_ref()?)))
    });
    table(&rows).into_iter().chain(blocked).collect()
}

/// `None` unless an election has a schedule.
fn schedules(reports: &[Report<'_>]) -> Option<Vec<String>> {
    let mut rows =
        vec![["ELECTION", "LAST TICK", "OUTCOME", "NEXT TICK", "SO FAR", "SCHEDULE"].map(str::to_owned)];
    let mut problems = Vec::new();
    for Report { election, queue, ticks } in reports {
        let Some(Ticks { schedule, last, next, overdue, problem, counts, gaps, .. }) = ticks else {
            continue;
        };
        let (tick, outcome) = match last {
            None => ("-", "-".to_owned()),
            Some(last) if last.attempts <= 1 => (&*last.tick, last.outcome.to_string()),
            Some(last) => (&*last.tick, format!("{} (attempt {})", last.outcome, last.attempts)),
        };
        let next = match last {
            Some(last) if last.outcome == Outcome::Started && queue.state.leader().is_none() => {
                format!("{tick} (unfinished)")
            }
            _ => format!("{}{}", next.as_deref().unwrap_or("-"), if *overdue { " (overdue)" } else { "" }),
        };
        let counts =
            counts.by_outcome().into_iter().filter(|(outcome, n)| *n > 0 || *outcome == Outcome::Finished);
        let counts: Vec<_> = counts.map(|(outcome, count)| format!("{count} {outcome}")).collect();
        rows.push([election, tick, &outcome, &next, &counts.join(", "), schedule].map(output::printable));
        let lines = gaps.iter().map(|gap| &gap.message).chain(problem);
        problems.extend(lines.map(|line| format!("{election}: {line}")));
    }
    (rows.len() > 1).then(|| [table(&rows), problems].concat())
}

fn shares(groups: &[GroupReport]) -> Option<Vec<String>> {
    let mut rows = vec![["GROUP", "STATE", "MEMBER", "SHARE", "QUOTA", "SHARDS"].map(str::to_owned)];
    for GroupReport { election, group, .. } in groups {
        let row = |state: &str, id: &str, quota: &str, shards: &[u32]| {
            let share = format!("{}/{}", shards.len(), group.shards);
            [election, state, id, &share, quota, &ranges(shards)].map(output::printable)
        };
        for member in &group.members {
            rows.push(row(&member.state, &member.id, &member.quota.to_string(), &member.shards));
        }
        for member in &group.members {
            for (state, shards) in [("failing", &member.failing), ("overdue", &member.overdue)] {
                rows.extend((!shards.is_empty()).then(|| row(state, &member.id, "-", shards)));
            }
        }
        if !group.vacant.is_empty() {
            rows.push(row("vacant", "-", "-", &group.vacant));
        }
    }
    (rows.len() > 1).then(|| table(&rows))
}

/// Abbreviates ascending numbers, as in `0-3,7,9-10,...`.
fn ranges(shards: &[u32]) -> String {
    let mut ranges = shards.chunk_by(|shard, next| shard + 1 == *next).map(|range| match range {
        [first, .., last] => format!("{first}-{last}"),
        _ => range[0].to_string(),
    });
    let shown = ranges.by_ref().take(RANGES).collect::<Vec<_>>().join(",");
    if ranges.next().is_some() { shown + ",..." } else { shown }
}

/// Aligns the columns. The last one may be long, and is not padded.
fn table<const N: usize>(rows: &[[String; N]]) -> Vec<String> {
    let width = |column: usize| {
        rows.iter().map(|row| row[column].chars().count()).filter(|width| *width <= WIDEST).max().unwrap_or(0)
    };
    let widths: Vec<usize> = (0..N - 1).map(width).chain([0]).collect();
    let line = |row: &[String; N]| {
        let cells: Vec<String> =
            row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        cells.join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::table;

    #[test]
    fn a_huge_id_of_another_client_leaves_the_other_rows_alone() {
        let huge = "x".repeat(70_000);
        let rows = [[huge.as_str(), "1"], ["a", "2"]].map(|row| row.map(str::to_owned));
        assert_eq!(table(&rows)[1], "a  2");
    }
}
