//! The cost of `Leadership::check()`, which a leader calls before each unit of work. The baseline is one clock
//! read.

use std::{hint::black_box, time::Duration};

use anyhow::Result;
use bench::clock;
use bench::environment::{Environment, settings};
use bench::suite::{Figure, Suite};
use election::clock::Instant;
use election::{Candidate, Coordinator, Leadership};

pub(crate) fn check(suite: &mut Suite) {
    for setting in settings(&[1]) {
        let environment = suite.environment(setting, true);
        let mut figure = Figure::new(setting, "check");
        (figure.samples, figure.has_cost) = (50, false);
        let read_clock = || {
            black_box(Instant::now());
        };
        suite.compare_with(None, async || Ok(()), async move |(), iters| Ok(timed(iters, read_clock)));
        suite.measure(
            &figure,
            async || lead(environment.get().await?).await,
            async |(leadership, _), iters| {
                let time = timed(iters, || {
                    black_box(leadership.check().is_ok());
                });
                // A failing check is faster, and would invalidate the measurement.
                leadership.check()?;
                Ok(time)
            },
        );
    }
}

async fn lead(environment: &Environment) -> Result<(Leadership, Coordinator)> {
    let local = environment.local().await?;
    Ok((local.elector("check")?.campaign(Candidate::new("bench")?).await?, local))
}

fn timed(iters: u64, mut act: impl FnMut()) -> Duration {
    let start = clock::now_ns();
    for _ in 0..iters {
        act();
    }
    clock::since(start)
}
