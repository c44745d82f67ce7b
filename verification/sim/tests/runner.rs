//! How runs are carried out. That no law is broken, and that the same seed has the same bytes, is seen in many more of
//! them, optimised: the simulation of `cargo xtask test --all`.
#![forbid(unsafe_code)]

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use sim::runner::SeedRunner;

/// One after the other: a program that is being written cannot be started, and a process that another test starts
/// would have it open for a moment.
#[test]
fn a_run_that_is_not_in_order_says_so() {
    // Whatever it was that ended it: a panic, or a task that never waits.
    let runner = SeedRunner::new(Path::new("/bin/false")).expect("a C compiler");
    let error = runner.run(7).unwrap_err().to_string();
    assert!(error.ends_with("again: cargo xtask sim --seed 7"), "{error}");

    // It depends on something else than its seed.
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("run");
    fs::write(&program, "#!/bin/sh\necho $$\n").unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let runner = SeedRunner::new(&program).expect("a C compiler");
    let error = runner.all(100..101, 1, |_| true).unwrap_err().to_string();
    assert_eq!(error, "seed 100 had other bytes the second time");
}
