//! Regression tests of the history checker, on histories from real servers that contain a violation.
//!
//! The `hard_cases` tests recorded each history. A history that is named after a mutant (a deliberately
//! injected bug) is one unedited trial. If you find a violation without a mutant, add its history here too,
//! and shorten it if it is long.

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

/// A partitioned follower still answers its clients' pings. A leader that takes those as proof keeps leading after its
/// session has expired and a successor has been elected.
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

/// etcd's leader is paused and deposed, and keeps renewing leases that have expired at its successor. A client that
/// takes its responses as proof loses its record unexpectedly.
#[test]
fn a_leader_that_trusts_keep_alives_loses_its_record_unawares() -> Result<()> {
    let report = check_recorded("etcd-keep-alive-trusted")?;
    let lost = broken(&report, Law::L4);
    assert_eq!(lost.len(), 2, "{report}");
    assert!(
        lost.iter()
            .all(|message| message.contains("was deleted by") && message.contains("no administrator did it"))
    );
    Ok(())
}

/// No mutant: ZooKeeper 3.8.0 resurrects the record of a long-gone leader and shows it to new observers. See
/// `docs/safety.md`.
#[test]
fn zookeeper_3_8_0_shows_observers_a_stale_leader() -> Result<()> {
    let report = check_recorded("zk-3.8.0-forgets")?;
    let older = broken(&report, Law::S6);
    // The shortened history does not include that leader's own term.
    assert_eq!(older.len(), 4, "{report}");
    assert!(older[0].contains("reported the older token 21474836482"), "{}", older[0]);
    Ok(())
}

/// No mutant: the leader of an etcd 3.5.16 cluster was paused and deposed. On resuming, it revoked a lease that its
/// successor had kept alive and whose record had been compared. This is why a lease is replaced in each new term.
#[test]
fn a_deposed_etcd_leader_revokes_a_live_lease() -> Result<()> {
    let report = check_recorded("etcd-3.5.16-revokes")?;
    assert_eq!(broken(&report, Law::L4).len(), 2, "{report}");
    let too_soon = broken(&report, Law::S1);
    assert_eq!(too_soon.len(), 2, "{report}");
    assert!(too_soon.iter().all(|message| message.contains("before the deadline of")), "{report}");
    Ok(())
}
