//! Draws a run as an SVG timeline.
//!
//! | shape | meaning |
//! | --- | --- |
//! | dark bar with a number | a leadership with that token, from its first to its last successful check |
//! | hatched bar after the dark bar | the rest of the leadership, until its deadline, its release or its known loss |
//! | thin line | a waiting campaign |
//! | box in an observer's lane | what the observer sees: a token, `–` for no leader, or `?` for an unreachable service |
//! | dotted band | a fault, labelled with its kind |
//! | dashed frame | the violation |
//!
//! The picture is readable without colour. Every shape has a `<title>` with its details.

mod svg;

use super::claim::Claim;
use super::run::{FaultSpan, Outcome, Run, Stream};
use super::violation::Violation;
use crate::{History, View};
use svg::{Canvas, Scale};

/// Draws the time around a violation.
pub fn render(history: &History, election: &str, violation: &Violation) -> String {
    let run = Run::of(history, election);
    let lasts = violation.until_ns - violation.from_ns;
    let around = (lasts * 2).max(300_000_000);
    let from = violation.from_ns.saturating_sub(around).max(run.span.0);
    let until = (violation.until_ns + around).min(run.span.1);
    draw(&run, (from, until), Some(violation))
}

/// Draws a whole run.
pub fn render_all(history: &History, election: &str) -> String {
    let run = Run::of(history, election);
    draw(&run, run.span, None)
}

/// The lane names: one per candidate or observer id, shared by all its incarnations.
fn lanes(run: &Run<'_>) -> Vec<String> {
    let active = |process: usize| {
        run.campaigns.iter().any(|campaign| campaign.process == process)
            || run.streams.iter().any(|stream| stream.process == process)
    };
    let mut lanes: Vec<String> = (0..run.processes.len())
        .filter(|process| active(*process))
        .map(|process| run.processes[process].id.clone())
        .collect();
    lanes.sort();
    lanes.dedup();
    lanes
}

fn draw(run: &Run<'_>, window: (u64, u64), violation: Option<&Violation>) -> String {
    let lanes = lanes(run);
    let mut canvas = Canvas::new(Scale::new(run.span.0, window), lanes.len());
    let lane = |process: usize| lanes.iter().position(|id| *id == run.processes[process].id);
    for injected in &run.faults {
        fault(&mut canvas, run, injected);
    }
    for (index, id) in lanes.iter().enumerate() {
        canvas.lane(index, id);
    }
    for campaign in &run.campaigns {
        if let Some(lane) = lane(campaign.process) {
            let how = match campaign.outcome {
                Outcome::Won(token) => format!("won token {token}"),
                Outcome::Failed => "failed".to_owned(),
                Outcome::Dropped => "was dropped".to_owned(),
                Outcome::Open => "did not end".to_owned(),
            };
            let name = run.name(campaign.process);
            let title = format!("{name}: campaign {} {how} at {}", campaign.number, run.at(campaign.ended));
            canvas.line(lane, campaign.began, campaign.ended, &title);
        }
    }
    for own in &run.claims {
        if let Some(lane) = lane(own.process) {
            claim(&mut canvas, run, own, lane);
        }
    }
    for observation in &run.streams {
        if let Some(lane) = lane(observation.process) {
            stream(&mut canvas, run, observation, lane);
        }
    }
    if let Some(violation) = violation {
        canvas.frame(violation.from_ns, violation.until_ns, &violation.to_string());
    }
    canvas.finish()
}

fn claim(canvas: &mut Canvas, run: &Run<'_>, claim: &Claim, lane: usize) {
    let title = run.describe(claim);
    let checked = claim.last_check.earliest.max(claim.start.latest);
    canvas.bar(lane, "promise", checked, claim.sure_end(), "", &title);
    canvas.bar(lane, "claim", claim.start.latest, checked, &claim.token.to_string(), &title);
}

fn stream(canvas: &mut Canvas, run: &Run<'_>, stream: &Stream, lane: usize) {
    let ends = stream.items.iter().skip(1).map(|(at, _)| *at).chain([stream.ended]);
    for ((at, view), end) in stream.items.iter().zip(ends) {
        let text = match view {
            View::Elected { token, .. } => token.to_string(),
            View::Vacant => "–".to_owned(),
            View::Disconnected { .. } => "?".to_owned(),
        };
        let title = format!("{} saw {view:?} at {}", run.name(stream.process), run.at(*at));
        canvas.bar(lane, "view", *at, end, &text, &title);
    }
}

fn fault(canvas: &mut Canvas, run: &Run<'_>, injected: &FaultSpan) {
    let fault = &injected.fault;
    let title = format!(
        "{} {} from {} to {}",
        fault.kind,
        fault.target,
        run.at(injected.began),
        run.at(injected.over)
    );
    canvas.band(injected.began, injected.over, &fault.kind, &title);
}
