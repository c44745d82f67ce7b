//! [`Run`]: the events of one election, parsed into the processes, campaigns, claims and faults that the laws refer to.

use std::collections::HashMap;

use super::claim::{Builder, Claim};
use super::faked_clocks::Clocks;
use super::run_metadata::Bounds;
use crate::{Effect, Event, Fault, History, Op, Phase, View};

/// One incarnation of a process.
#[derive(Clone, Debug)]
pub struct Process {
    /// Its id.
    pub id: String,
    /// How many times this id has been started, counting this one.
    pub incarnation: u32,
    /// Its process id.
    pub pid: u32,
    /// The timestamps of its first and last event.
    pub lines: (u64, u64),
    /// The bounds on its end: equal for a normal exit, an interval for a kill.
    pub ended: Option<(u64, u64)>,
    /// When the service confirmed the close of its coordinator.
    pub closed: Option<u64>,
}

/// How a campaign ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Won, with this token.
    Won(u64),
    /// It failed.
    Failed,
    /// Its future was dropped.
    Dropped,
    /// Its process recorded no outcome.
    Open,
}

/// One campaign.
#[derive(Clone, Debug)]
pub struct Campaign {
    /// The index of its process.
    pub process: usize,
    /// Its number within that process.
    pub number: u64,
    /// A lower bound on its start.
    pub began: u64,
    /// How it ended.
    pub outcome: Outcome,
    /// An upper bound on its end. For an open campaign, the end of its process or of the run.
    pub ended: u64,
    /// When the service confirmed the removal of its record.
    pub gone: Option<u64>,
}

/// One observation stream.
#[derive(Clone, Debug)]
pub struct Stream {
    /// The index of its process.
    pub process: usize,
    /// A lower bound on its start.
    pub began: u64,
    /// The items, each with an upper bound on its delivery time.
    pub items: Vec<(u64, View)>,
    /// The last time at which the stream was certainly still polled.
    pub ended: u64,
}

/// A fault and the interval that it covered.
#[derive(Clone, Debug)]
pub struct FaultSpan {
    /// The fault.
    pub fault: Fault,
    /// A lower bound on its start.
    pub began: u64,
    /// The interval in which it was certainly active.
    pub active: Option<(u64, u64)>,
    /// An upper bound on its end; the end of the run if none was recorded.
    pub over: u64,
}

impl FaultSpan {
    /// The index of the target process, if the fault has one.
    pub fn process(&self, processes: &[Process]) -> Option<usize> {
        let distance = |process: &Process| {
            let (first, last) = process.lines;
            if self.began < first { first - self.began } else { self.began.saturating_sub(last) }
        };
        let pid = self.fault.pid?;
        let found = processes.iter().enumerate().filter(|(_, process)| process.pid == pid);
        // If a pid was reused, take the process whose events are closest in time.
        found.min_by_key(|(_, process)| distance(process)).map(|(index, _)| index)
    }
}

/// The election's records as the harness read them from the service.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// Before the request.
    pub began: u64,
    /// After the response.
    pub ended: u64,
    /// The tokens, in queue order.
    pub tokens: Vec<u64>,
}

/// The history of one election.
#[derive(Debug)]
pub struct Run<'h> {
    /// The events of the election, in timestamp order.
    pub events: Vec<&'h Event>,
    /// The index of the process of each event.
    pub writer: Vec<usize>,
    /// The processes.
    pub processes: Vec<Process>,
    /// The campaigns, in order of their start.
    pub campaigns: Vec<Campaign>,
    /// The claims, in the order of their tokens.
    pub claims: Vec<Claim>,
    /// The observations.
    pub streams: Vec<Stream>,
    /// The faults.
    pub faults: Vec<FaultSpan>,
    /// The snapshots of the service's records.
    pub snapshots: Vec<Snapshot>,
    /// The first and the last timestamp.
    pub span: (u64, u64),
}

impl<'h> Run<'h> {
    /// Parses the events of `election`, and all faults except those that name another election (two elections can use
    /// the same token).
    pub fn of(history: &'h History, election: &str) -> Self {
        Self::of_shard(history, election, None)
    }

    /// If the processes had lock files, ends each claim no later than the restart of its process.
    pub(super) fn with_restarts(mut self, has_lock_files: bool) -> Self {
        for claim in self.claims.iter_mut().filter(|_| has_lock_files) {
            let Process { id, incarnation, .. } = &self.processes[claim.process];
            let next = self.processes.iter().find(|next| next.id == *id && next.incarnation > *incarnation);
            claim.promised = claim.promised.min(next.map_or(u64::MAX, |next| next.lines.0));
        }
        self
    }

    /// The same for a shard of the group that the candidates of `election` form, or with `None` for the election itself.
    pub(super) fn of_shard(history: &'h History, election: &str, shard: Option<u32>) -> Self {
        let concerns = |event: &&Event| match event.op {
            Op::Fault => event.election == election || event.election.is_empty(),
            Op::Run | Op::Close => event.election == election,
            _ => event.election == election && event.shard == shard,
        };
        let events: Vec<&Event> = history.events.iter().filter(concerns).collect();
        let span = (
            events.first().map_or(0, |event| event.earliest()),
            events.last().map_or(0, |event| event.mono_ns),
        );
        let faults = parse_faults(&events, span.1);
        let (processes, writer) = parse_processes(&events, &faults);
        let clocks = Clocks::of(&events, &writer, processes.len());
        let mut claims = Builder::new(&clocks);
        for (index, (event, &process)) in events.iter().zip(&writer).enumerate() {
            claims.add(index, event, process);
        }
        let mut claims = claims.build();
        for claim in &mut claims {
            claim.stopped = paused_until(&processes, &faults, claim);
        }
        Self {
            campaigns: parse_campaigns(&events, &writer, &processes, span.1),
            claims,
            streams: parse_streams(&events, &writer, &processes),
            snapshots: parse_snapshots(&events),
            faults,
            events,
            writer,
            processes,
            span,
        }
    }

    /// Formats a process for a message: `worker-2/1`.
    pub fn name(&self, process: usize) -> String {
        let process = &self.processes[process];
        format!("{}/{}", process.id, process.incarnation)
    }

    /// Formats a timestamp for a message, relative to the start of the run: `12.345678 s`.
    pub fn at(&self, stamp: u64) -> String {
        let nanos = i128::from(stamp) - i128::from(self.span.0);
        format!("{:.6} s", nanos as f64 / 1e9)
    }

    /// Describes a claim for a message.
    pub(super) fn describe(&self, claim: &Claim) -> String {
        let end = match (claim.given_up, claim.failed) {
            (_, Some(failure)) if failure.lapsed => {
                format!("and its deadline had passed at the check at {}", self.at(failure.check.latest))
            }
            (_, Some(failure)) => format!("and learned of its end by {}", self.at(failure.check.latest)),
            (Some(at), None) => format!("and gave up at {}", self.at(at)),
            (None, None) => "and recorded nothing further".to_owned(),
        };
        format!(
            "{} claimed with token {} from {} on, checked successfully until {}, had its deadline at {} {end}",
            self.name(claim.process),
            claim.token,
            self.at(claim.start.latest),
            self.at(claim.last_check.earliest),
            self.at(claim.promised),
        )
    }

    /// The campaign that won `claim`.
    pub(crate) fn campaign_of(&self, claim: &Claim) -> Option<&Campaign> {
        let matches =
            |campaign: &&Campaign| campaign.process == claim.process && campaign.number == claim.campaign;
        self.campaigns.iter().find(matches)
    }

    /// The administrative faults that may have deleted this claim's record.
    ///
    /// A fault that names the token did, even if the claim started afterwards: the notification of the win can be
    /// slower than the deletion. A fault that names the process may have deleted any record that the process had at the
    /// time, but none of a later campaign.
    pub(crate) fn depositions(&self, claim: &Claim) -> impl Iterator<Item = &FaultSpan> {
        let (token, from, until) = (claim.token, claim.start.earliest, claim.last_moment());
        let campaign = self.campaign_of(claim).map_or(from, |campaign| campaign.began);
        self.faults.iter().filter(move |injected| {
            injected.fault.effect == Effect::Deposes
                && injected.began <= until
                && match (injected.fault.token, injected.fault.pid) {
                    (Some(deposed), _) if deposed == token => true,
                    (Some(_), None) => false,
                    // The fault names a process, so the token need not match. A waiting candidate in a Raft group has
                    // no token yet, and may win just as it is removed. Ending a session also removes whatever the
                    // process won after the harness read the token.
                    (_, Some(_)) => {
                        let done = injected.active.map_or(injected.over, |(since, _)| since);
                        injected.over >= from
                            && done >= campaign
                            && injected.process(&self.processes) == Some(claim.process)
                    }
                    (None, None) => injected.over >= from,
                }
        })
    }

    /// The time by which the owner of a deleted record must have stopped claiming: the `depose` bound after the
    /// deletion. A concurrent fault may block both the notification and the renewals, which adds one TTL.
    pub(crate) fn notified_by(&self, deposition: &FaultSpan, bounds: &Bounds) -> u64 {
        let notified = deposition.over + bounds.depose.as_nanos() as u64;
        if self.overlaps_other_fault(deposition, notified) {
            notified + bounds.ttl.as_nanos() as u64
        } else {
            notified
        }
    }

    /// Whether an administrator may have deleted this claim's record.
    pub(crate) fn is_deposed(&self, claim: &Claim) -> bool {
        self.depositions(claim).next().is_some()
    }

    /// Whether another fault was active between the start of this one and `until`.
    pub(crate) fn overlaps_other_fault(&self, injected: &FaultSpan, until: u64) -> bool {
        self.faults.iter().any(|other| {
            other.fault.number != injected.fault.number
                && other.began <= until
                && other.over >= injected.began
        })
    }

    /// The time by which a campaign's record must be gone: the service's confirmation, or else `recovery` after its
    /// owner last held it.
    pub(crate) fn gone_by(&self, campaign: &Campaign, recovery: u64) -> u64 {
        if let Some(gone) = campaign.gone {
            return gone;
        }
        let held = match campaign.outcome {
            Outcome::Failed | Outcome::Dropped => campaign.ended,
            Outcome::Open => self.processes[campaign.process].ended.map_or(self.span.1, |(_, at)| at),
            Outcome::Won(token) => {
                let claim = self.claims.iter().find(|claim| claim.token == token);
                let given_up = claim.and_then(|claim| claim.given_up);
                let killed = self.processes[campaign.process].ended.map(|(_, at)| at);
                given_up.or(killed).unwrap_or(self.span.1)
            }
        };
        held.saturating_add(recovery)
    }

    /// When the system had recovered from all faults that started by `until`: `recovery` after the last of them ended.
    /// `None` if it had not recovered by `until`.
    pub fn settled(&self, until: u64, recovery: u64) -> Option<u64> {
        let faults = self.faults.iter().filter(|injected| injected.began <= until);
        let settled = faults.map(|injected| injected.over.saturating_add(recovery)).max().unwrap_or(0);
        (settled <= until).then_some(settled)
    }

    /// Whether no fault was active from `recovery` before `from` up to `until`.
    pub(crate) fn is_quiet(&self, from: u64, until: u64, recovery: u64) -> bool {
        !self.faults.iter().any(|injected| injected.began <= until && injected.over + recovery >= from)
    }
}

fn parse_processes(events: &[&Event], faults: &[FaultSpan]) -> (Vec<Process>, Vec<usize>) {
    let mut index: HashMap<(&str, u32, u32), usize> = HashMap::new();
    let mut processes: Vec<Process> = Vec::new();
    let mut writer = Vec::with_capacity(events.len());
    for event in events {
        let process = *index.entry((&event.id, event.incarnation, event.pid)).or_insert_with(|| {
            processes.push(Process {
                id: event.id.clone(),
                incarnation: event.incarnation,
                pid: event.pid,
                lines: (event.mono_ns, event.mono_ns),
                ended: None,
                closed: None,
            });
            processes.len() - 1
        });
        let at = event.mono_ns;
        processes[process].lines.1 = at;
        match (event.op, event.phase) {
            // A process that has resigned and stopped campaigning (`Info`) has ended as far as the laws are concerned.
            (Op::Run, Phase::Ok | Phase::Fail | Phase::Info) => {
                processes[process].ended.get_or_insert((at, at));
            }
            (Op::Close, Phase::Ok) => processes[process].closed = Some(at),
            _ => {}
        }
        writer.push(process);
    }
    for injected in faults.iter().filter(|injected| injected.fault.effect == Effect::Kills) {
        if let Some(process) = injected.process(&processes) {
            processes[process].ended.get_or_insert((injected.began, injected.over));
        }
    }
    replaced(&mut processes);
    (processes, writer)
}

/// A process with no recorded exit or kill had ended by the time the next incarnation of its id started.
fn replaced(processes: &mut [Process]) {
    let mut next: HashMap<(String, u32), u64> = HashMap::new();
    for process in &*processes {
        next.insert((process.id.clone(), process.incarnation), process.lines.0);
    }
    for process in processes {
        let successor = next.get(&(process.id.clone(), process.incarnation + 1));
        if let Some(begun) = successor {
            process.ended.get_or_insert((process.lines.1, *begun));
        }
    }
}

/// In nanoseconds. If a pause starts this soon after a leader's last successful check, we assume that the leader was
/// not told of a loss in between: leaders check every few milliseconds.
const AT_ONCE: u64 = 20_000_000;

/// If the leader was paused right after its last check, a lower bound on the end of that pause.
fn paused_until(processes: &[Process], faults: &[FaultSpan], claim: &Claim) -> Option<u64> {
    let pauses = faults.iter().filter(|injected| injected.fault.effect == Effect::Pauses);
    let own = pauses.filter(|injected| injected.process(processes) == Some(claim.process));
    let last = claim.last_check.latest;
    let at_once = |(from, _): &(u64, u64)| (last..=last + AT_ONCE).contains(from);
    own.filter_map(|injected| injected.active).find(at_once).map(|(_, until)| until)
}

fn parse_campaigns(events: &[&Event], writer: &[usize], processes: &[Process], end: u64) -> Vec<Campaign> {
    let mut campaigns: Vec<Campaign> = Vec::new();
    let mut open: HashMap<(usize, Option<u64>), usize> = HashMap::new();
    let mut all: HashMap<(usize, Option<u64>), usize> = HashMap::new();
    for (event, &process) in events.iter().zip(writer) {
        let key = (process, event.number);
        if (event.op, event.phase) == (Op::Resign, Phase::Ok)
            && let Some(&index) = all.get(&key)
        {
            campaigns[index].gone = Some(event.mono_ns);
        }
        if event.op != Op::Campaign {
            continue;
        }
        let outcome = match event.phase {
            Phase::Invoke => {
                open.insert(key, campaigns.len());
                all.insert(key, campaigns.len());
                campaigns.push(Campaign {
                    process,
                    number: event.number.unwrap_or_default(),
                    began: event.mono_ns,
                    outcome: Outcome::Open,
                    ended: processes[process].ended.map_or(end, |(at, _)| at),
                    gone: processes[process].closed,
                });
                continue;
            }
            Phase::Ok => Outcome::Won(event.token.unwrap_or_default()),
            Phase::Fail => Outcome::Failed,
            Phase::Info => Outcome::Dropped,
        };
        if let Some(index) = open.remove(&key) {
            campaigns[index].outcome = outcome;
            campaigns[index].ended = event.mono_ns;
        }
    }
    campaigns
}

fn parse_streams(events: &[&Event], writer: &[usize], processes: &[Process]) -> Vec<Stream> {
    let mut streams: Vec<Stream> = Vec::new();
    let mut open: HashMap<(usize, Option<u64>), usize> = HashMap::new();
    for (event, &process) in events.iter().zip(writer).filter(|(event, _)| event.op == Op::Observe) {
        let key = (process, event.number);
        if event.phase == Phase::Invoke {
            open.insert(key, streams.len());
            let ended = processes[process].lines.1;
            streams.push(Stream { process, began: event.mono_ns, items: Vec::new(), ended });
        } else if let Some(&index) = open.get(&key) {
            match &event.view {
                Some(view) => streams[index].items.push((event.mono_ns, view.clone())),
                None => streams[index].ended = event.mono_ns,
            }
        }
    }
    streams
}

fn parse_faults(events: &[&Event], end: u64) -> Vec<FaultSpan> {
    let mut faults: Vec<FaultSpan> = Vec::new();
    let mut open: HashMap<(u32, u64), usize> = HashMap::new();
    for event in events.iter().filter(|event| event.op == Op::Fault) {
        let Some(fault) = &event.fault else { continue };
        let new = faults.len();
        let index = *open.entry((event.pid, fault.number)).or_insert(new);
        if index == new {
            faults.push(FaultSpan { fault: fault.clone(), began: event.mono_ns, active: None, over: end });
        }
        let injected = &mut faults[index];
        // Later events carry what the harness learned after injecting the fault.
        injected.fault.effect = fault.effect;
        injected.fault.exercised = fault.exercised.or(injected.fault.exercised);
        injected.fault.token = fault.token.or(injected.fault.token);
        injected.fault.pid = fault.pid.or(injected.fault.pid);
        match event.phase {
            Phase::Invoke => {}
            Phase::Info => {
                let first = injected.active.map_or(event.mono_ns, |(first, _)| first);
                injected.active = Some((first, event.mono_ns));
            }
            Phase::Ok | Phase::Fail => injected.over = event.mono_ns,
        }
    }
    faults
}

fn parse_snapshots(events: &[&Event]) -> Vec<Snapshot> {
    let snapshot = |event: &&Event| {
        Some(Snapshot {
            began: event.earliest(),
            ended: event.mono_ns,
            tokens: event.records.clone().filter(|_| event.op == Op::Records)?,
        })
    };
    events.iter().filter_map(snapshot).collect()
}
