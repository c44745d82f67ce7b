//! Tests the seed runner, and runs a few seeds. `cargo xtask sim` runs many more, in an optimised build.
#![forbid(unsafe_code)]

use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Command, sync::Mutex};

use sim::Backend;
use sim::runner::SeedRunner;

/// One test at a time: a process forked by a parallel test would briefly hold the script open for writing, and
/// executing it would fail with `ETXTBSY`.
static ALONE: Mutex<()> = Mutex::new(());

/// `SIM_SEEDS` sets their number for each engine.
#[test]
fn seeds_of_raft_and_paxos_keep_the_laws() {
    let _alone = ALONE.lock();
    let seeds: u64 = std::env::var("SIM_SEEDS").map_or(2, |seeds| seeds.parse().expect("a number"));
    for backend in [Backend::Raft, Backend::Paxos] {
        let runner = SeedRunner::new(Path::new(env!("CARGO_BIN_EXE_election-sim"))).expect("a C compiler");
        let summary = runner.with_backend(backend).all(1..seeds + 1, 1, |_| true).unwrap();
        assert!(summary.violated.is_empty(), "seeds of {backend:?} break a law: {:#?}", summary.violated);
        assert!(summary.passed > 0, "no seed of {backend:?} has exercised enough");
    }
}

#[test]
#[ignore = "extended: exceeds CI's time budget"]
fn failed_runs_are_reported_and_a_seed_can_be_replayed() {
    let _alone = ALONE.lock();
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

    // The command that these reports suggest. Exit code 3 only says that the seed exercised nothing.
    let replay = Command::new(env!("CARGO_BIN_EXE_election-sim")).args(["--seed", "7"]).output().unwrap();
    assert!(matches!(replay.status.code(), Some(0 | 3)), "{}", String::from_utf8_lossy(&replay.stderr));

    // The same seed gives the same bytes, with the wall clock and the random ids of Paxos too.
    let runner = SeedRunner::new(Path::new(env!("CARGO_BIN_EXE_election-sim"))).expect("a C compiler");
    let runner = runner.with_backend(Backend::Paxos);
    assert_eq!(runner.print(2, true).unwrap(), runner.print(2, true).unwrap());
}
