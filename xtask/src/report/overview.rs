//! The README's chart: the backends side by side, in four of the report's figures.

use std::collections::BTreeSet;

use anyhow::{Context, Result};
use minijinja::{Value, context};

use super::chart::longest_bar;
use super::figure::{BACKENDS, Figure, Measure, show};

/// Title, what the number is, bench, case and measure.
const PANELS: [(&str, &str, &str, &str, Measure); 4] = [
    ("Takeover", "after a machine dies", "failover", "pause", Measure::Time),
    ("With elect revoke", "after a process crashes", "failover", "crash under elect revoke", Measure::Time),
    ("Handover", "after a resignation", "handover", "queued 30 ms ago", Measure::Time),
    ("Throughput", "elections won and resigned", "cycle", "64", Measure::Rate),
];

/// Draws it as SVG. `figures` are those of the usual number of servers, without the tuned ones.
pub(super) fn draw(figures: &[&Figure], servers: u32) -> Result<String> {
    let panel = |(title, what, bench, case, measure): (&str, &str, &str, &str, Measure)| {
        let of = |backend| {
            let fits = |it: &&&Figure| it.backend() == backend && it.bench == bench && it.is_case(case);
            figures.iter().find(fits).and_then(|figure| Some((figure, figure.value(measure)?)))
        };
        let found = BACKENDS.map(|(backend, _)| of(backend));
        // A poll of S3 must not squeeze the other bars.
        let largest = longest_bar(found.iter().flatten().map(|(_, value)| *value).collect());
        let samples: BTreeSet<usize> = found.iter().flatten().map(|(figure, _)| figure.samples).collect();
        let bars = found.map(|found| {
            let Some((figure, value)) = found else {
                return context! { share => 0, text => "not measured", ttl => () };
            };
            context! { share => value / largest, text => show(measure, value), ttl => figure.ttl() }
        });
        context! { title, what, bars, samples, better => if measure == Measure::Rate { "longer" } else { "shorter" } }
    };
    let panels: Vec<Value> = PANELS.map(panel).into();
    let cores = figures.first().map(|figure| figure.context.cores);
    let drawn = minijinja::Environment::new().render_str(
        include_str!("overview.svg.jinja"),
        context! { panels, servers, cores, backends => BACKENDS },
    );
    drawn.context("the template of the README's chart")
}
