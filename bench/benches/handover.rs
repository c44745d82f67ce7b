//! The time from a leader's `resign` call until a waiting candidate on another session leads.
//!
//! The handovers of other libraries are between processes, so they are compared with the clean exit in `failover`.

use std::time::Duration;

use anyhow::Result;
use bench::environment::{Environment, settings};
use bench::handover::Pair;
use bench::suite::{Figure, Goal, Suite, run};

fn main() {
    run("handover", env!("CARGO_BIN_EXE_driver"), handover);
}

fn handover(suite: &mut Suite) {
    for setting in settings(&suite.servers()) {
        let environment = suite.environment(setting, true);
        // The 30 ms case checks that a handover to a candidate that has only just joined is not slower. On etcd it
        // would be if its watch started at a past revision: such watches are served only every 100 ms.
        for &millis in suite.cases(&[150, 30]) {
            let mut figure = Figure::new(
                setting,
                format!("queued {millis} ms ago"),
                Goal::AtMostOfRaw(setting.handover_goal()),
            );
            // Long enough for the hundred handovers that the 99th percentile takes.
            (figure.samples, figure.time) = (20, Duration::from_secs(6));
            figure.is_slow = setting.polls();
            let queued_for = Duration::from_millis(millis);
            suite.compare_with_raw_pushes(&mut figure, &environment, queued_for);
            suite.measure_each(
                &figure,
                async || pair(environment.get().await?).await,
                async |pair| {
                    environment.get().await?.shift_poll_phase().await;
                    let handover = pair.hand_over(queued_for).await?;
                    Ok(Duration::from_nanos(handover.led.saturating_sub(handover.resigned)))
                },
            );
        }
    }
}

async fn pair(environment: &Environment) -> Result<Pair> {
    let (local, remote) = (environment.local().await?, environment.remote().await?);
    Pair::start([local.elector("handover")?, remote.elector("handover")?]).await
}
