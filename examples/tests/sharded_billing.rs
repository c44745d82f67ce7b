//! End-to-end tests of the shard group example, including its final audit.
#![cfg(feature = "raft")]

use std::process::Command;

/// Returns the exit code and the output of a run that has reached the end of its audit.
fn run(arguments: &[&str]) -> (Option<i32>, String) {
    let ended = Command::new(env!("CARGO_BIN_EXE_sharded_billing")).args(arguments).output().unwrap();
    let output = String::from_utf8(ended.stdout).unwrap();
    let errors = String::from_utf8(ended.stderr).unwrap();
    // Put the error in the first line of the failure message, because that line decides whether
    // `cargo xtask test` retries the test.
    let error = errors.lines().find(|line| line.starts_with("Error: ")).unwrap_or("no error");
    assert!(errors.is_empty(), "{error}\n{output}{errors}");
    (ended.status.code(), output)
}

fn audited(output: &str, what: &str) -> usize {
    let row = output.lines().find_map(|line| line.trim().strip_prefix(what)?.trim().parse().ok());
    row.unwrap_or_else(|| panic!("no row {what:?} in {output}"))
}

#[test]
fn the_shares_are_even_after_each_step_and_the_audit_passes() {
    let (code, output) = run(&[]);
    assert_eq!(code, Some(0), "SAFETY BROKEN: {output}");
    let shares = |step: &str| {
        let mut bars: Vec<_> =
            step.lines().map(|line| line.matches('■').count()).filter(|bar| *bar > 0).collect();
        bars.sort_unstable();
        bars
    };
    let (three, four) = (&[21, 21, 22][..], &[16; 4][..]);
    let steps: Vec<_> = output.split("\n\n").skip(1).take(5).map(shares).collect();
    assert_eq!(steps, [three, four, four, three, four], "{output}");
    assert!(output.contains("16 charges were not checkpointed"), "TIMING: {output}");
    assert!(output.contains("The provider knew their idempotency keys"), "{output}");
    assert!(audited(&output, "invoices charged") >= 64, "TIMING: hardly any work was done: {output}");
}

#[test]
fn without_idempotency_keys_the_audit_fails() {
    let (code, output) = run(&["--no-idempotency-key"]);
    assert!(code == Some(1) && output.contains("THE AUDIT HAS FAILED"), "{code:?}: {output}");
    assert!(audited(&output, "charged twice") >= 16 && audited(&output, "skipped") == 0, "{output}");
}
