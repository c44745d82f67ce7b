//! Histories of real servers in which a law was broken, kept so that the checker goes on seeing it.
//!
//! Each was recorded by `hard_cases`. Those that are named after a planted defect (`cargo xtask zoo` lists them) are one
//! trial, as the processes wrote it. A history that breaks a law without one belongs here, too: shortened, if it is long.

use std::path::Path;

use anyhow::Result;
use history::History;
use history::checker::{Law, Report, RunMetadata, check};

fn check_recorded(name: &str) -> Result<Report> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recorded_histories").join(name);
    let metadata = RunMetadata::load(&folder)?;
    Ok(check(&History::read_dir(&folder)?, &metadata))
}

fn broken(report: &Report, law: Law) -> Vec<&str> {
    report
        .violations
        .iter()
        .filter(|violation| violation.law == law)
        .map(|found| found.message.as_str())
        .collect()
}

/// A follower that is cut off answers its clients' pings. A leader that takes them for proof leads on, while its
/// session has ended and the next one leads.
#[test]
fn a_leader_that_trusts_pings_leads_beside_its_successor() -> Result<()> {
    let report = check_recorded("zk-pings-trusted")?;
    let two_leaders = broken(&report, Law::S1);
    assert_eq!(two_leaders.len(), 1, "{report}");
    assert!(two_leaders[0].contains("led at the same time for at least 958"), "{}", two_leaders[0]);
    // The margin that a chaos run prints is below zero, and both observers saw the successor too early.
    assert!(report.margin.is_some_and(|margin| margin.nanos < -900_000_000), "{report}");
    assert_eq!(broken(&report, Law::S5).len(), 3, "{report}");
    Ok(())
}

/// etcd's leader is paused and deposed meanwhile; leases that it went on to keep alive have ended at its successor. Who
/// takes its answers for proof finds its record gone and knows no reason.
#[test]
fn a_leader_that_trusts_keep_alives_loses_its_record_unawares() -> Result<()> {
    let report = check_recorded("etcd-keep-alive-trusted")?;
    let lost = broken(&report, Law::L4);
    assert_eq!(lost.len(), 2, "{report}");
    assert!(
        lost.iter().all(|says| says.contains("was deleted by") && says.contains("no administrator did it"))
    );
    Ok(())
}

/// Nothing was planted: ZooKeeper 3.8.0 brings back the record of a leader that has long gone, and shows it to whoever
/// begins to observe. See "A ZooKeeper that forgets" in `docs/safety.md`.
#[test]
fn a_zookeeper_that_forgets_shows_a_leader_of_the_past() -> Result<()> {
    let report = check_recorded("zk-3.8.0-forgets")?;
    let older = broken(&report, Law::S6);
    // The part of the history that is kept says nothing about that leader's own time.
    assert_eq!(older.len(), 4, "{report}");
    assert!(older[0].contains("reported the older token 21474836482"), "{}", older[0]);
    Ok(())
}

/// Nothing was planted, and the servers were etcd 3.5.16: their leader was paused and deposed, and revoked what it believed
/// expired as soon as it woke. The lease had been kept alive, and the record compared, at its successor. Since then every
/// renewal replaces the lease.
#[test]
fn a_lease_that_is_kept_alive_is_revoked_by_a_leader_of_the_past() -> Result<()> {
    let report = check_recorded("etcd-3.5.16-revokes")?;
    assert_eq!(broken(&report, Law::L4).len(), 2, "{report}");
    let too_soon = broken(&report, Law::S1);
    assert_eq!(too_soon.len(), 2, "{report}");
    assert!(too_soon.iter().all(|says| says.contains("before the deadline of")), "{report}");
    Ok(())
}
