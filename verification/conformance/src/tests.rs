use std::fs;
use std::future::pending;
use std::path::Path;
use std::pin::pin;

use futures::FutureExt;

use super::Needs::{Alone, Own, Shared};
use super::suite::in_turn;

/// A law that is missing from the list in `suite.rs` would never run.
#[test]
fn every_law_is_listed() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let list = fs::read_to_string(dir.join("suite.rs")).unwrap();
    let listed = |law: &str| list.lines().any(|line| line.trim() == law);
    let mut laws = 0;
    for file in fs::read_dir(dir).unwrap() {
        for line in fs::read_to_string(file.unwrap().path()).unwrap().lines() {
            let law = line.strip_prefix("pub async fn ").and_then(|rest| rest.split_once('('));
            // A function with two fixtures, or a generic function, is a helper.
            if let Some((law, _)) = law.filter(|(name, rest)| !rest.contains("other:") && !name.contains('<'))
            {
                assert!(listed(law), "the law {law} is not listed in suite.rs");
                laws += 1;
            }
        }
    }
    assert!(laws > 50, "only {laws} laws were found");
}

#[test]
fn laws_run_side_by_side_unless_one_needs_to_be_alone() {
    for first in [Alone, Shared, Own] {
        let mut running = pin!(in_turn(first, pending()));
        running.as_mut().now_or_never();
        for second in [Alone, Shared, Own] {
            let has_run = in_turn(second, async {}).now_or_never().is_some();
            assert_eq!(has_run, first != Alone && second != Alone, "{second:?} beside {first:?}");
        }
    }
}
