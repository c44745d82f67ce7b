//! The simulation finds each of these planted defects, most within a few seeds.
//!
//! Without `--cfg zoo` there are no defects to find: `cargo xtask zoo` builds with it.
#![forbid(unsafe_code)]
#![cfg(zoo)]

use std::path::Path;

use sim::Outcome;
use sim::runner::SeedRunner;

/// The most seeds to try. Any code change alters the runs, so the first seed that finds a defect moves.
const SEEDS: u64 = 600;

/// Runs seeds until one reports a violation that contains `law`.
fn finds(defect: &'static str, law: &str) {
    let runner = SeedRunner::new(Path::new(env!("CARGO_BIN_EXE_election-sim"))).expect("a C compiler");
    let runner = runner.with_defect(defect);
    let breaks = |outcome: &Outcome| outcome.violations.iter().any(|message| message.contains(law));
    let summary = runner.all(1..SEEDS, 2, |outcome| !breaks(outcome)).unwrap();
    let mut found = summary
        .violated
        .iter()
        .flat_map(|(seed, message)| message.iter().map(move |message| (seed, message)));
    let found = found.find(|(_, message)| message.contains(law));
    let (seed, message) =
        found.unwrap_or_else(|| panic!("{defect} is not found: {summary}{:?}", summary.violated));
    println!("{defect}: seed {seed}: {message}");
}

macro_rules! defects {
    ($($test:ident: $defect:literal, $law:literal;)*) => {
        $(#[test]
        fn $test() {
            finds($defect, $law);
        })*
    };
}

defects! {
    term_as_token: "raft-term-as-token", "S2";
    votes_right_after_a_restart: "raft-votes-right-after-a-restart", "votes right after";
    vote_without_fsync: "raft-vote-without-fsync", "acknowledged commits are missing";
    renewal_without_quorum: "raft-renewal-without-quorum", "S6";
    flag_set_by_a_timer: "flag-set-by-a-timer", "still led";
    claim_outlives_resign: "claim-outlives-resign", "L4";
    deadline_from_receipt: "deadline-from-receipt", "S1";
    fence_compares_for_equality: "fence-compares-for-equality", "the fence refuses";
    snapshot_name_not_synced: "raft-snapshot-name-not-synced", "missing, or older than the log";
}
