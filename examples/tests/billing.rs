//! End-to-end tests of the billing demo.
#![cfg(any(feature = "etcd", feature = "paxos", feature = "postgres", feature = "raft", feature = "zk"))]

use tokio::process::Command;

fn billing(args: &[&str]) -> Command {
    let mut billing = Command::new(env!("CARGO_BIN_EXE_billing"));
    billing.args(args);
    billing
}

/// Runs the demo, and returns its exit code and output.
async fn run(billing: &mut Command) -> (Option<i32>, String) {
    let output = billing.output().await.unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8(text).unwrap())
}

/// Returns the demo's error line. Put it in the first line of a failure message, because that line decides
/// whether `cargo xtask test` retries the test.
fn error_in(output: &str) -> &str {
    output.lines().find(|line| line.starts_with("error: ")).unwrap_or("no error")
}

/// Six leaders are killed or paused with a charge in flight, and all six late charges must be rejected.
async fn every_invoice_is_charged_once(billing: &mut Command) -> String {
    let (code, output) = run(billing).await;
    assert!(!output.contains("is charged twice"), "SAFETY BROKEN: {output}");
    assert!(code == Some(0), "{}\nexit code {code:?} after:\n{output}", error_in(&output));
    assert!(output.contains("Every invoice was charged exactly once"), "{output}");
    assert_eq!(
        (output.matches(" arrives late").count(), output.matches("is refused").count()),
        (6, 6),
        "{output}"
    );
    output
}

/// Checks the checkpoint that each successor resumes from. It names the invoice during which the fault
/// occurred, or the next invoice if the leader was able to finish. It is one invoice behind if the leadership
/// changed just before the fault.
fn successors_go_on_from_the_checkpoint(output: &str) {
    let invoices_after = |words: &str| -> Vec<(&str, usize)> {
        let lines = output.lines().filter_map(|line| line.split_once(words));
        lines.map(|(text, invoice)| (text, invoice.parse().unwrap())).collect()
    };
    let faults = invoices_after("while it charges invoice ");
    let checkpoints = invoices_after("resumes from the checkpoint: invoice ");
    assert_eq!((faults.len(), checkpoints.len()), (9, 9), "{output}");
    for ((fault, at), (_, saved)) in faults.into_iter().zip(checkpoints) {
        // A signal takes time to arrive, and until then the leader correctly continues to charge invoices.
        assert!(!fault.contains("told to stop") || saved <= at + 1, "TIMING: a slow stop in {output}");
        assert!(at.abs_diff(saved) <= 1, "{output}");
    }
}

/// Runs the demo, and checks both its charges and its checkpoints.
async fn passes_with_checkpoints(billing: &mut Command) {
    successors_go_on_from_the_checkpoint(&every_invoice_is_charged_once(billing).await);
}

#[cfg(feature = "raft")]
#[tokio::test]
async fn the_fence_keeps_late_charges_out() {
    passes_with_checkpoints(&mut billing(&[])).await;
    let (code, output) = run(&mut billing(&["--no-fence"])).await;
    assert_eq!(code, Some(1), "{output}");
    assert!(output.matches("is charged twice").count() == 6, "{}\n{output}", error_in(&output));
}

#[cfg(feature = "paxos")]
#[tokio::test]
async fn on_paxos() {
    every_invoice_is_charged_once(&mut billing(&["--backend", "paxos"])).await;
}

#[cfg(all(feature = "etcd", target_os = "linux"))]
#[tokio::test]
async fn on_etcd() {
    if testkit::need::has(testkit::need::Tool::Etcd) {
        let etcd = testkit::etcd::Etcd::single().await.unwrap();
        passes_with_checkpoints(&mut billing(&[&format!("etcd://{}?ttl=2s", etcd.authority())])).await;
    }
}

#[cfg(all(feature = "zk", target_os = "linux"))]
#[tokio::test]
async fn on_zookeeper() {
    if testkit::need::has(testkit::need::Tool::ZooKeeper) {
        let zk = testkit::zk::Zk::single().await.unwrap();
        passes_with_checkpoints(&mut billing(&[&format!("zk://{}?ttl=4s", zk.authority())])).await;
    }
}

#[cfg(all(feature = "postgres", target_os = "linux"))]
#[tokio::test]
async fn on_postgres_with_the_row_lock() {
    if testkit::need::has(testkit::need::Tool::Postgres) {
        let postgres = testkit::postgres::Postgres::start().await.unwrap();
        let url = format!("{}?ttl=2s", postgres.url());
        passes_with_checkpoints(billing(&["--backend", "postgres"]).env("DATABASE_URL", url)).await;
    }
}

#[tokio::test]
async fn unknown_arguments_print_the_usage() {
    let (code, output) = run(&mut billing(&["--workers", "5"])).await;
    assert!(code == Some(2) && output.contains("usage: billing"), "{output}");
}
