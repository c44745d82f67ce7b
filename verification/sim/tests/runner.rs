//! Tests of the seed runner. The laws and determinism are checked on many seeds in an optimised build, by
//! `cargo xtask test --all`.
#![forbid(unsafe_code)]

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use sim::runner::SeedRunner;

/// One test for both cases: a process forked by a parallel test would briefly hold the script open for writing, and
/// executing it would fail with `ETXTBSY`.
#[test]
fn crashed_and_nondeterministic_runs_are_reported() {
    // A run that crashes, by a panic or by the watchdog.
    let runner = SeedRunner::new(Path::new("/bin/false")).expect("a C compiler");
    let error = runner.run(7).unwrap_err().to_string();
    assert!(error.ends_with("again: cargo xtask sim --seed 7"), "{error}");

    // A run whose output depends on more than its seed.
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("run");
    fs::write(&program, "#!/bin/sh\necho $$\n").unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let runner = SeedRunner::new(&program).expect("a C compiler");
    let error = runner.all(100..101, 1, |_| true).unwrap_err().to_string();
    assert_eq!(error, "seed 100 is not deterministic: its second run gave different output");
}
