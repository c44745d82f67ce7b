//! The guide's programs on PostgreSQL, with faults between an action and its record.

use std::time::Duration;

use anyhow::{Result, ensure};
use axum::{Router, response::Redirect, routing::post};
use election_conformance::assert_safe;
use examples::process::{Fault, Process};
use examples::provider::CARD_LIMIT;
use testkit::ports::Port;
use testkit::proxy::{Direction, Proxy};
use testkit::{READY_WITHIN, until};
use tokio::net::TcpListener;

use crate::fixture::{Fixture, RECEIPTS, REPLICA, next_request};

/// Injects each of [`Fault::ALL`] into a leader whose request the provider has executed but not answered. Returns the
/// references of those requests.
async fn interrupt_requests(
    fixture: &Fixture,
    program: &str,
    url: &str,
) -> Result<(Vec<Process>, Vec<String>)> {
    let mut requests = fixture.provider.intercept();
    let mut processes = fixture.start_all(program, &vec![url.to_owned(); 3])?;
    let mut interrupted = Vec::new();
    for fault in Fault::ALL {
        next_request(&mut requests, |_| true).await?;
        let (leader, request) = next_request(&mut requests, |_| true).await?;
        processes[leader].inject(fault).await?;
        if fault == Fault::Shutdown {
            // A worker logs "telling the work to stop", and a job logs "stopping".
            ensure!(processes[leader].logs_after_fault("stop").await?, "TIMING: the shutdown has not begun");
        }
        interrupted.push(request.reference.clone());
        drop(request);
        next_request(&mut requests, |sender| sender != leader).await?;
        if fault == Fault::Shutdown {
            let status = processes[leader].exited().await?;
            ensure!(status.success(), "a shutdown failed ({status}): {}", processes[leader].last_error()?);
        }
        processes[leader].recover(fault).await?;
    }
    Ok((processes, interrupted))
}

#[tokio::test]
async fn the_replica_charges_and_records_each_invoice_once() -> Result<()> {
    let fixture = Fixture::start(Duration::ZERO).await?;
    let (_group, url) = fixture.raft_group().await?;
    fixture.add_work(20).await?;
    let _running = interrupt_requests(&fixture, REPLICA, &url).await?;
    fixture.audit_invoices().await
}

#[tokio::test]
async fn a_declined_or_rejected_invoice_does_not_block_the_others() -> Result<()> {
    let fixture = Fixture::start(Duration::ZERO).await?;
    let (_group, url) = fixture.raft_group().await?;
    fixture.sql(&format!("INSERT INTO invoices VALUES (1, {CARD_LIMIT} + 1), (2, 1000), (3, 1000)")).await?;
    // The provider rejects the second invoice forever, because its key was used for another amount.
    let http = reqwest::Client::builder().no_proxy().build()?;
    let request = http.post(fixture.provider.url("test") + "/charges").header("Idempotency-Key", "invoice-2");
    request.json(&serde_json::json!({ "reference": "invoice-2", "cents": 5 })).send().await?;
    let _running = fixture.start_all(REPLICA, &[url])?;
    fixture.until("string_agg(status, ' ' ORDER BY id) = 'declined open paid' FROM invoices").await?;

    // The rejected invoice must still be retried while a large backlog of new invoices is waiting.
    fixture.sql("UPDATE invoices SET due = now(), failures = 0 WHERE id = 2").await?;
    fixture.add_work(100_000).await?;
    fixture.until("failures > 0 FROM invoices WHERE id = 2").await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_hung_replica_is_replaced_by_its_watchdog() -> Result<()> {
    let fixture = Fixture::start(Duration::ZERO).await?;
    let (_group, url) = fixture.raft_group().await?;
    fixture.add_work(20).await?;
    let database = Proxy::to(&fixture.postgres.endpoints()[0]).await?;
    let mut command = fixture.command(REPLICA, "1", &url.replace("ttl=1s", "ttl=10s"));
    command.env("DATABASE_URL", format!("postgres://postgres@{}/postgres", database.address()));
    let mut requests = fixture.provider.intercept();
    let hung = Process::start("1", command, fixture.directory.path())?;

    // The leader keeps its session, but waits forever for the database to record its charge.
    let charge = next_request(&mut requests, |_| true).await?;
    database.sever_one_way(Direction::ToServer);
    drop((charge, requests));
    let _successor = fixture.start_all(REPLICA, &[url])?;
    let has_fired = || async { Ok(hung.log()?.contains("watchdog").then_some(())) };
    until("the watchdog", Duration::from_secs(30) + READY_WITHIN, has_fired).await?;
    fixture.audit_invoices().await
}

#[tokio::test]
async fn a_receipt_with_an_unknown_result_is_reported_and_not_repeated() -> Result<()> {
    let fixture = Fixture::start(Duration::ZERO).await?;
    let (_group, url) = fixture.raft_group().await?;
    fixture.add_work(20).await?;
    let (processes, interrupted) = interrupt_requests(&fixture, RECEIPTS, &url).await?;
    let unknown = fixture.audit_receipts(&processes).await?;
    ensure!(unknown.contains(&interrupted[0]) && unknown.contains(&interrupted[1]), "{unknown:?}");
    // On a busy machine, a leadership can be lost without an injected fault.
    ensure!(unknown.len() == 2, "TIMING: a shutdown did not record its receipt: {unknown:?}");
    Ok(())
}

#[tokio::test]
async fn receipts_stay_pending_while_the_mail_server_is_down() -> Result<()> {
    let fixture = Fixture::start(Duration::ZERO).await?;
    let (_group, url) = fixture.raft_group().await?;
    fixture.add_work(3).await?;
    let closed = Port::lease()?;
    let mut command = fixture.command(RECEIPTS, "early", &url);
    command.env("PROVIDER_URL", format!("http://{}", closed.address()));
    let mut early = Process::start("early", command, fixture.directory.path())?;
    until("an attempt", READY_WITHIN, || async { Ok(early.log()?.contains("was not sent").then_some(())) })
        .await?;
    early.inject(Fault::Shutdown).await?;
    early.exited().await?;
    let processes = fixture.start_all(RECEIPTS, &[url])?;
    ensure!(fixture.audit_receipts(&processes).await?.is_empty() && fixture.provider.references() == 3);
    Ok(())
}

#[tokio::test]
async fn a_receipt_for_an_invalid_address_is_not_retried() -> Result<()> {
    let fixture = Fixture::start(Duration::ZERO).await?;
    let (_group, url) = fixture.raft_group().await?;
    fixture.sql("INSERT INTO receipts VALUES (1, 'invalid'), (2, 'customer@example.com')").await?;
    let _running = fixture.start_all(RECEIPTS, &[url])?;
    fixture.until("string_agg(status, ' ' ORDER BY id) = 'rejected sent' FROM receipts").await
}

/// A proxy in front of the provider redirects every request to a page that answers 200.
#[tokio::test]
async fn no_program_takes_a_redirect_for_a_success() -> Result<()> {
    let fixture = Fixture::start(Duration::ZERO).await?;
    let (_group, url) = fixture.raft_group().await?;
    fixture.add_work(1).await?;
    fixture.sql("INSERT INTO customers VALUES (1, 1000)").await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let proxy = format!("http://{}", listener.local_addr()?);
    let routes = post(async || Redirect::to("/maintenance")).get(async || "back soon");
    tokio::spawn(axum::serve(listener, Router::new().route("/{page}", routes)).into_future());

    let programs: [(&str, &[&str], &str); _] = [
        (REPLICA, &[], "will be retried"),
        (RECEIPTS, &[], "may or may not have been sent"),
        (env!("CARGO_BIN_EXE_sharded_billing"), &["worker", "0", &url, &proxy], "answered 303"),
        #[cfg(feature = "schedule")]
        (env!("CARGO_BIN_EXE_subscriptions"), &[], "has open fees"),
    ];
    for (program, arguments, report) in programs {
        let mut command = fixture.command(program, "0", &url);
        command.args(arguments).env("PROVIDER_URL", &proxy);
        let process = Process::start(report, command, fixture.directory.path())?;
        until(report, READY_WITHIN, || async { Ok(process.log()?.contains(report).then_some(())) }).await?;
    }
    Ok(())
}

#[cfg(feature = "schedule")]
#[tokio::test]
async fn the_billing_job_charges_every_customer_once_per_tick() -> Result<()> {
    let fixture = Fixture::start(Duration::ZERO).await?;
    let (_group, url) = fixture.raft_group().await?;
    fixture.sql("INSERT INTO customers SELECT generate_series(1, 15), 1000").await?;
    let _running = interrupt_requests(&fixture, env!("CARGO_BIN_EXE_subscriptions"), &url).await?;

    // Later ticks must bill all customers again, instead of continuing after the last one.
    let periods = fixture.sql("SELECT count(DISTINCT period) + 2 FROM fees").await?;
    fixture.until(&format!("count(DISTINCT period) > {periods} FROM fees")).await?;
    let finished = "FROM fees WHERE status = 'paid' AND period < (SELECT max(period) FROM fees)";
    let sizes = fixture.sql(&format!("SELECT DISTINCT count(*) {finished} GROUP BY period")).await?;
    ensure!(sizes == "15", "customers were skipped: {sizes}");
    let keys = fixture.sql(&format!("SELECT 'fee-' || period || '-' || customer {finished}")).await?;
    let counts = fixture.provider.counts();
    assert_safe!(keys.lines().all(|key| counts.get(key) == Some(&1)), "{counts:?}");
    Ok(())
}
