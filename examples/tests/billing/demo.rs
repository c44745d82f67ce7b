//! Runs the demo, and checks what it prints.

use election_conformance::assert_safe;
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

/// Checks that the demo charges every invoice exactly once. Each of its nine faults must interrupt a charge, which is
/// then either recorded during a graceful shutdown or retried with the same idempotency key.
async fn every_invoice_is_charged_once(billing: &mut Command) {
    let (code, output) = run(billing).await;
    assert_safe!(!output.contains("TWICE") && !output.contains("DOES NOT MATCH"), "{output}");
    assert!(code == Some(0), "{}\nexit code {code:?} after:\n{output}", error_in(&output));
    assert!(output.contains("Every invoice was charged exactly once"), "{output}");
    assert!(output.contains("is still in progress at the provider"), "TIMING: {output}");
    assert!(output.contains("leads, and is at invoice "), "{output}");

    let faults: Vec<&str> =
        output.lines().filter_map(|line| line.strip_suffix(" is charged, but not recorded")).collect();
    assert_eq!(faults.len(), 9, "{output}");
    for line in faults {
        let (fault, invoice) = line.rsplit_once(": ").unwrap();
        let is_replayed = output.contains(&format!("{invoice} has a known idempotency key"));
        if fault.ends_with("told to shut down") {
            // On a busy machine, the leadership can be lost during the shutdown.
            assert!(!is_replayed, "TIMING: a shutdown did not record {invoice} in {output}");
            assert!(output.contains(&format!("has recorded {invoice}, and then resigned")), "{output}");
        } else {
            assert!(is_replayed, "{invoice} was not repeated in {output}");
        }
    }
}

#[tokio::test]
async fn with_idempotency_keys_nobody_is_charged_twice() {
    every_invoice_is_charged_once(&mut billing(&[])).await;
}

#[tokio::test]
async fn without_idempotency_keys_each_kill_and_pause_charges_twice() {
    let (code, output) = run(&mut billing(&["--no-idempotency-key"])).await;
    assert!(output.contains("CUSTOMERS WERE CHARGED TWICE"), "{}\n{output}", error_in(&output));
    assert!(code == Some(1) && output.matches("THE PROVIDER CHARGES IT AGAIN").count() >= 6, "{output}");
}

#[cfg(feature = "paxos")]
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn on_paxos() {
    every_invoice_is_charged_once(&mut billing(&["--backend", "paxos"])).await;
}

#[cfg(all(feature = "etcd", target_os = "linux"))]
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn on_etcd() {
    let etcd = testkit::etcd::Etcd::single().await.unwrap();
    every_invoice_is_charged_once(&mut billing(&[&format!("etcd://{}?ttl=2s", etcd.authority())])).await;
}

#[cfg(all(feature = "zk", target_os = "linux"))]
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn on_zookeeper() {
    let zk = testkit::zk::Zk::single().await.unwrap();
    every_invoice_is_charged_once(&mut billing(&[&format!("zk://{}?ttl=4s", zk.authority())])).await;
}

#[cfg(all(feature = "postgres", target_os = "linux"))]
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn on_postgres_with_the_invoices_in_the_same_database() {
    let postgres = testkit::postgres::Postgres::start().await.unwrap();
    postgres.sql(0, "CREATE TABLE invoices AS SELECT 'not ours'::text AS owner").await.unwrap();
    let mut demo = billing(&["--backend", "postgres", "--database", &postgres.url()]);
    every_invoice_is_charged_once(demo.env("DATABASE_URL", format!("{}?ttl=2s", postgres.url()))).await;
    let left = "SELECT * FROM invoices UNION SELECT nspname FROM pg_namespace WHERE nspname LIKE 'billing%'";
    assert_eq!(postgres.sql(0, left).await.unwrap().trim(), "not ours");
}

#[tokio::test]
async fn wrong_arguments_are_explained() {
    for (args, expected_code, expected) in [
        (&["--workers", "5"][..], 2, "unknown argument `--workers`"),
        (&["--database"], 2, "`--database` needs a value"),
        (&["--database", "mysql://host"], 1, "`--database` must be a URL such as postgres://"),
        (&["ectd://127.0.0.1:2379"], 1, "invalid configuration"),
    ] {
        let (code, output) = run(&mut billing(args)).await;
        assert!(code == Some(expected_code) && error_in(&output).contains(expected), "{output}");
    }
}
