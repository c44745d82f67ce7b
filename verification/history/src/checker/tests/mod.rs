//! Tiny histories, written by hand: each law kept, and each law broken.

mod exercise;
mod liveness;
mod observers;
mod picture;
mod random;
mod safety;
mod story;
mod time;

use super::*;
use story::Story;

/// The laws that the story breaks.
fn broken(story: &Story) -> Vec<Law> {
    broken_with(story, &story.metadata())
}

fn broken_with(story: &Story, metadata: &RunMetadata) -> Vec<Law> {
    let report = check(&story.history(), metadata);
    let mut laws: Vec<Law> = report.violations.iter().map(|violation| violation.law).collect();
    laws.dedup();
    laws
}
