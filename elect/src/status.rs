//! `elect status`.

use std::{collections::BTreeSet, time::Duration};

use anyhow::Result;
use clap::Args;
use election::{
    Coordinator, ElectionName,
    schedule::Outcome,
    shards::{ShardGroup, group_of},
};
use election_core::recipe;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;

use crate::{
    exit,
    options::{Global, Role, duration},
    output::{self, table},
    shares::{Shares, find_group},
    state::{Candidate, Queue, State},
    ticks::Ticks,
};

/// Number of shard groups that are read concurrently.
const AT_A_TIME: usize = 256;

/// Maximum number of shard ranges in a table row.
const RANGES: usize = 8;

/// Prints leaders, waiting candidates, the progress of scheduled jobs, and the owners of shards
///
/// The exit code is 1 if a listed scheduled job is unhealthy, whether or not you named it. A job is unhealthy
/// if its latest tick failed, was interrupted or was skipped, if its next tick is overdue, or if no process
/// runs it. (A job that uses --once needs no process between ticks.)
///
/// The exit code is also 1 if a named ELECTION has no leader, or is a shard group in which a shard has no
/// owner, keeps failing or does not stop. This command does not campaign.
///
/// On PostgreSQL, Kubernetes, Redis and S3, it waits to see the leader renew its session. That takes up to a
/// third of the TTL, or the whole TTL if the leader is dead.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Names of elections or shard groups [default: all with a candidate or a checkpoint]
    #[arg(value_name = "ELECTION")]
    elections: Vec<ElectionName>,
    /// Extra time before a tick of a --once job counts as overdue, such as its timer's RandomizedDelaySec=
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "0s")]
    start_delay: Duration,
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
        let mut elections = if is_listing { coordinator.elections().await? } else { self.elections };
        let (reports, groups) = if is_listing {
            let names = elections.iter().filter_map(|name| group_of(name.as_str())).collect();
            let groups = read_groups(&coordinator, names, is_listing).await?;
            elections.retain(|name| !groups.iter().any(|group| group.handle.has_election(name.as_str())));
            (read_elections(&coordinator, &elections, is_listing, self.start_delay).await?, groups)
        } else {
            // As in `elect serve`, a name means a shard group only if the election of that name has no
            // candidates.
            let mut reports = read_elections(&coordinator, &elections, is_listing, self.start_delay).await?;
            let unused =
                reports.iter().filter(|report| report.queue.is_empty()).map(|report| report.election);
            let groups = read_groups(&coordinator, unused.collect(), is_listing).await?;
            reports.retain(|report| groups.iter().all(|group| group.election != report.election));
            (reports, groups)
        };
        // Request the service's warnings through one of the listed elections, because the user may lack
        // permissions for any other election. Ignore errors: a failed request must not hide the status.
        let shard = groups.first().and_then(|group| group.handle.elector(0).ok());
        let shard = shard.as_ref().map(|elector| elector.election().as_str());
        if let Some(election) = reports.first().map(|report| report.election).or(shard)
            && let Ok(Some(warning)) = coordinator.service_warning(election).await
        {
            tracing::warn!(event = "service", "{warning}");
        }
        // Ignore errors: the session owns no records, so it can safely be left to expire.
        coordinator.close().await.ok();
        let lines = if global.json {
            let groups = groups.iter().map(serde_json::to_string);
            reports.iter().map(serde_json::to_string).chain(groups).collect::<Result<_, _>>()?
        } else {
            let queues = (groups.is_empty() || !reports.is_empty()).then(|| queues(&reports));
            let tables: Vec<_> = [queues, schedules(&reports), last_runs(&reports), shares(&groups)]
                .into_iter()
                .flatten()
                .collect();
            tables.join(&String::new())
        };
        // Ignore a closed standard output, so that the exit code still reports the status.
        let printed = lines.iter().try_for_each(|line| output::print(line));
        printed.or_else(|error| error.downcast::<output::Unread>().map(drop))?;
        let counts = |report: &&Report| !is_listing || report.ticks.is_some();
        let all_well = reports.iter().filter(counts).all(Report::is_healthy)
            && (is_listing || groups.iter().all(|report| report.group.is_healthy()));
        Ok(if all_well { exit::SUCCESS } else { exit::NO })
    }
}

/// When listing all elections, logs a non-retryable error and returns `None`, so that one unreadable election
/// does not hide the others. Retryable errors, such as an outage, are still returned.
fn if_readable<T>(read: election::Result<T>, is_listing: bool) -> election::Result<Option<T>> {
    match read {
        Err(error) if is_listing && !error.is_retryable() => {
            tracing::warn!(%error, "cannot read an election, continuing with the others");
            Ok(None)
        }
        read => read.map(Some),
    }
}

async fn read_elections<'a>(
    coordinator: &Coordinator,
    names: &'a [ElectionName],
    is_listing: bool,
    start_delay: Duration,
) -> Result<Vec<Report<'a>>> {
    let queues = recipe::live_candidates(coordinator, names).await?;
    // Read the checkpoints last, because the queues may take a TTL.
    let checkpoints = recipe::checkpoints(coordinator, names).await?;
    let mut reports = Vec::new();
    for ((election, candidates), checkpoint) in
        names.iter().map(ElectionName::as_str).zip(queues).zip(checkpoints)
    {
        let queue = if_readable(candidates, is_listing)?.map(Queue::from).unwrap_or_default();
        reports.push(Report { election, queue, ticks: Ticks::of(election, checkpoint, start_delay)? });
    }
    Ok(reports)
}

/// Reads the shard groups among `names`, and skips the other names.
async fn read_groups(
    coordinator: &Coordinator,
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
        let why = queue.blocked_by.as_ref()?;
        Some(output::printable(&format!("{election}: {why}")))
    });
    table(&rows).into_iter().chain(blocked).collect()
}

/// Formats the table of schedules. Returns `None` if no election has a schedule.
fn schedules(reports: &[Report<'_>]) -> Option<Vec<String>> {
    let mut rows =
        vec![["ELECTION", "LAST TICK", "OUTCOME", "NEXT TICK", "SO FAR", "SCHEDULE"].map(str::to_owned)];
    let mut problems = Vec::new();
    for Report { election, queue, ticks } in reports {
        let Some(Ticks { schedule, last, next, overdue, problem, counts, gaps, scheduled, .. }) = ticks
        else {
            continue;
        };
        let (tick, outcome) = match last {
            None => ("-", "-".to_owned()),
            Some(last) if last.attempts <= 1 => (&*last.tick, last.outcome.to_string()),
            Some(last) => (&*last.tick, format!("{} (attempt {})", last.outcome, last.attempts)),
        };
        let next = match last {
            _ if !scheduled => "none (not scheduled)".to_owned(),
            Some(last) if last.outcome == Outcome::Started && queue.state.leader().is_none() => {
                format!("{tick} (unfinished)")
            }
            _ => format!("{}{}", next.as_deref().unwrap_or("-"), if *overdue { " (overdue)" } else { "" }),
        };
        let counts =
            counts.by_outcome().into_iter().filter(|(outcome, n)| *n > 0 || *outcome == Outcome::Finished);
        let counts: Vec<_> = counts.map(|(outcome, count)| format!("{count} {outcome}")).collect();
        rows.push([election, tick, &outcome, &next, &counts.join(", "), schedule].map(output::printable));
        if queue.state.leader().is_none() && ticks.as_ref().is_some_and(Ticks::needs_leader) {
            problems.push(format!(
                "{election}: this job has no leader: check that one of its processes is running"
            ));
        }
        let lines = gaps.iter().map(|gap| &gap.message).chain(problem);
        problems.extend(lines.map(|line| output::printable(&format!("{election}: {line}"))));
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

/// Formats ascending numbers as ranges, as in `0-3,7,9-10,...`.
fn ranges(shards: &[u32]) -> String {
    let mut ranges = shards.chunk_by(|shard, next| shard + 1 == *next).map(|range| match range {
        [first, .., last] => format!("{first}-{last}"),
        _ => range[0].to_string(),
    });
    let shown = ranges.by_ref().take(RANGES).collect::<Vec<_>>().join(",");
    if ranges.next().is_some() { shown + ",..." } else { shown }
}

/// Formats the table of each job's last run. Returns `None` if no job has run.
fn last_runs(reports: &[Report<'_>]) -> Option<Vec<String>> {
    let mut rows = vec![["ELECTION", "LAST RUN", "HOST", "DURATION", "EXIT CODE"].map(str::to_owned)];
    for Report { election, ticks, .. } in reports {
        let Some(run) = ticks.as_ref().and_then(|ticks| ticks.last_run.as_ref()) else { continue };
        let started = format!("{}{}", run.started, if run.manual { " (by hand)" } else { "" });
        let duration = match run.duration_ms.map(Duration::from_millis) {
            None => "-".to_owned(),
            Some(time) if time.as_secs() < 60 => format!("{:.2}s", time.as_secs_f64()),
            Some(time) => humantime::format_duration(Duration::from_secs(time.as_secs())).to_string(),
        };
        let code = run.exit_code.map_or("-".to_owned(), |code| code.to_string());
        rows.push([*election, &started, &run.host, &duration, &code].map(output::printable));
    }
    (rows.len() > 1).then(|| table(&rows))
}
