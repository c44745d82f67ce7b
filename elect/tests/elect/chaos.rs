//! Checks that there are never two leaders while the supervisors of three candidates are killed, paused,
//! partitioned and restarted.

use std::{io::Write, os::unix::fs::OpenOptionsExt};

use anyhow::{Context, Result};
use election_conformance::assert_safe;
use history::{
    Event, History, Op, Phase,
    checker::{self, Bounds, Law, RunMetadata},
};
use rustix::process::Signal;
use testkit::proxy::Proxy;

use crate::{
    supervised::{child_of, claiming, ensure_dead_in_time, send, service, ticker, ticking, watchdog_of},
    support::{ELECT, Running, Site, finish, on_backends},
};

/// A simulated machine: a supervisor process and its link to the service.
struct Machine {
    id: &'static str,
    link: Proxy,
    url: String,
    supervisor: Running,
}

async fn machines(site: &Site, start: impl Fn(&str, &str) -> Result<Running>) -> Result<Vec<Machine>> {
    let mut machines = Vec::new();
    for id in ["a", "b", "c"] {
        let (link, url) = site.proxied().await?;
        machines.push(Machine { id, link, supervisor: start(&url, id)?, url });
    }
    Ok(machines)
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    CutOff,
    KillCommand,
    KillSupervisor,
    PauseCommand,
    PauseSupervisor,
    KillWatchdog,
    PauseWatchdog,
}

use Fault::*;

impl Machine {
    /// Causes the faults in order. `command` is the pid of the process that acts as the leader.
    fn inject(&self, faults: &[Fault], command: u32) -> Result<()> {
        for fault in faults {
            match fault {
                CutOff => self.link.sever(),
                KillCommand => send(command, Signal::KILL)?,
                KillSupervisor => drop(self.supervisor.kill()?),
                PauseCommand => send(command, Signal::STOP)?,
                PauseSupervisor => self.supervisor.pause()?,
                KillWatchdog => send(watchdog_of(self.supervisor.id())?, Signal::KILL)?,
                PauseWatchdog => send(watchdog_of(self.supervisor.id())?, Signal::STOP)?,
            }
        }
        Ok(())
    }
}

// The commands never check their leadership, so they overlap unless the old leader's command is
// killed in time.
on_backends!(
    #[ignore = "extended: exceeds CI's time budget"]
    commands_never_overlap
);
async fn commands_never_overlap(site: Site) -> Result<()> {
    let start = |url: &str, id: &str| ticker(&site, url, id);
    let mut machines = machines(&site, start).await?;
    let mut leader = ticking(&site, 0).await?;
    for faults in [
        &[KillCommand][..],
        &[KillSupervisor],
        &[KillWatchdog],
        &[PauseWatchdog, KillCommand],
        &[PauseSupervisor],
        &[PauseCommand, CutOff],
        &[CutOff, KillSupervisor],
    ] {
        let machine = machines.iter_mut().find(|machine| machine.id == leader.id).context("a machine")?;
        machine.inject(faults, child_of(watchdog_of(machine.supervisor.id())?)?)?;
        let next = ticking(&site, leader.token).await.with_context(|| format!("after {faults:?}"))?;
        ensure_dead_in_time(&site, &leader.pids).with_context(|| format!("two leaders after {faults:?}"))?;
        machine.link.heal().await?;
        let _ = machine.supervisor.resume();
        machine.supervisor.ended().await?;
        machine.supervisor = start(&machine.url, machine.id)?;
        leader = next;
    }
    ticking(&site, 0).await.map(drop)
}

// In every round, `elect revoke` is also called on the leader, dead or alive.
on_backends!(
    #[ignore = "extended: exceeds CI's time budget"]
    claims_of_services_never_overlap
);
async fn claims_of_services_never_overlap(site: Site) -> Result<()> {
    let election = site.election("e");
    let file = |id: &str| format!("{id}.session");
    let start = |url: &str, id: &str| service(&site, url, id, &[ELECT, "revoke", &file(id), "--"]);
    let mut machines = machines(&site, start).await?;
    let (mut leader, mut killed) = (claiming(&site, 0).await?, Vec::new());
    for faults in [
        &[KillCommand][..],
        &[KillSupervisor],
        &[CutOff],
        &[PauseSupervisor, KillCommand],
        &[KillCommand],
        &[CutOff, KillCommand],
    ] {
        let machine = machines.iter_mut().find(|machine| machine.id == leader.id).context("a machine")?;
        // Copy the session file, and point its URL directly at the service, because the link may be severed.
        let copy = std::fs::read_to_string(site.path(&file(machine.id)))?;
        let direct = copy.replace(&machine.link.endpoint(), &site.service.endpoints()[0]);
        let mut options = std::fs::File::options();
        let options = options.write(true).create(true).truncate(true).mode(0o600);
        options.open(site.path("copy"))?.write_all(direct.as_bytes())?;
        machine.inject(faults, leader.pids[0])?;
        if faults.contains(&KillCommand) || faults.contains(&KillSupervisor) {
            killed.push(leader.pids[0]);
        }
        finish(&site.elect(&["revoke", "copy"])).await?;
        let next = claiming(&site, leader.token).await.with_context(|| format!("after {faults:?}"))?;
        // A supervisor that acts late must not harm the successor.
        machine.link.heal().await?;
        let _ = machine.supervisor.resume();
        let _ = machine.supervisor.signal(Signal::TERM);
        machine.supervisor.ended().await?;
        machine.supervisor = start(&machine.url, machine.id)?;
        leader = next;
    }
    drop(machines);
    let mut history = History::read_dir(site.folder.path())?;
    // The checker assumes that a leadership claim lasts until its deadline. The death of the process ends the
    // claim sooner, so record a `Close` event for each killed process. No other fault may shorten a claim.
    for pid in killed {
        let last = history.events.iter().rposition(|event| event.pid == pid).context("no event")?;
        let before = history.events[last].clone();
        history
            .events
            .insert(last + 1, Event { op: Op::Close, phase: Phase::Invoke, seq: before.seq + 1, ..before });
    }
    let report = checker::check(&history, &RunMetadata::new(&election, Bounds::for_ttl(site.service.ttl())));
    assert_safe!(
        !report.violations.iter().any(|found| [Law::S1, Law::S2, Law::S4].contains(&found.law)),
        "{report}"
    );
    assert!(!report.undecided.contains(&Law::S1), "not exercised: {report}");
    Ok(())
}
