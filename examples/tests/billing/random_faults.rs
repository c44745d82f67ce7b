//! The guide's programs under 30 kills, pauses and shutdowns at random moments, on each of the main backends.

use std::time::Duration;

use anyhow::{Result, ensure};
use examples::process::{Fault, Process, free_addresses};
use tokio::time::sleep;

use crate::fixture::{Fixture, RECEIPTS, REPLICA, next_request};

/// With the provider's latency of 100 ms, a fault can hit any step of the current unit of work or the next.
const MAX_DELAY_MS: u64 = 250;

async fn inject_faults(fixture: &Fixture, program: &str, election_urls: &[String]) -> Result<Vec<Process>> {
    let mut processes = fixture.start_all(program, election_urls)?;
    for fault in Fault::ALL.into_iter().cycle().take(30) {
        let mut requests = fixture.provider.intercept();
        fixture.add_work(6).await?;
        let (leader, _) = next_request(&mut requests, |_| true).await?;
        drop(requests);
        sleep(Duration::from_millis(rand::random_range(0..MAX_DELAY_MS))).await;
        processes[leader].inject(fault).await?;
        // Half of the processes that exit restart before a successor has started.
        if fault == Fault::Pause || rand::random() {
            let mut requests = fixture.provider.intercept();
            fixture.add_work(3).await?;
            next_request(&mut requests, |sender| sender != leader).await?;
        }
        processes[leader].recover(fault).await?;
    }
    for process in &processes {
        let log = process.log()?;
        ensure!(!log.contains("ERROR openraft"), "a shutdown was not clean: {log}");
    }
    Ok(processes)
}

/// Checks that the leader's `set_value` after each unit of work does not make a standby log a line.
async fn standbys_stay_quiet(fixture: &Fixture, processes: &[Process]) -> Result<()> {
    let waits = || {
        let logs = processes.iter().map(Process::log).collect::<Result<String>>()?;
        anyhow::Ok(logs.matches("waiting for the candidate ahead").count())
    };
    let before = waits()?;
    fixture.add_work(40).await?;
    fixture.audit_invoices().await?;
    let added = waits()? - before;
    ensure!(added < 10, "the standbys logged {added} lines for 40 invoices");
    Ok(())
}

/// `election_urls` returns the URLs of three processes.
async fn both_programs_survive(election_urls: impl Fn(&Fixture) -> Result<Vec<String>>) -> Result<()> {
    let latency = Duration::from_millis(100);
    let billing = Fixture::start(latency).await?;
    let mail = Fixture::start(latency).await?;
    let invoices = async {
        let running = inject_faults(&billing, REPLICA, &election_urls(&billing)?).await?;
        billing.audit_invoices().await?;
        standbys_stay_quiet(&billing, &running).await
    };
    let receipts = async {
        let running = inject_faults(&mail, RECEIPTS, &election_urls(&mail)?).await?;
        let unknown = mail.audit_receipts(&running).await?;
        // Only the 20 kills and pauses should leave a receipt in doubt, but a busy machine can add lost sessions.
        ensure!(unknown.len() <= 20, "TIMING: too many receipts are in doubt: {unknown:?}");
        Ok(())
    };
    tokio::try_join!(invoices, receipts).map(drop)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn on_raft() -> Result<()> {
    both_programs_survive(|fixture| {
        let members = free_addresses(3)?.join(",");
        let data = fixture.directory.path().display();
        Ok((1..=3).map(|node| format!("raft://{members}?node={node}&data={data}/{node}")).collect())
    })
    .await
}

#[cfg(feature = "etcd")]
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn on_etcd() -> Result<()> {
    let etcd = testkit::etcd::Etcd::single().await?;
    both_programs_survive(|_| Ok(vec![format!("etcd://{}?ttl=2s", etcd.authority()); 3])).await
}

#[cfg(feature = "zk")]
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn on_zookeeper() -> Result<()> {
    let zk = testkit::zk::Zk::single().await?;
    both_programs_survive(|_| Ok(vec![format!("zk://{}?ttl=4s", zk.authority()); 3])).await
}
