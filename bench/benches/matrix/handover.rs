//! The time from a leader's `resign` call until a waiting candidate on another session leads.
//!
//! Other libraries are measured as separate processes, so their handovers are compared with the "clean exit"
//! case of `failover` instead.

use std::time::Duration;

use bench::environment::settings;
use bench::handover::Pair;
use bench::suite::{Figure, Suite};

pub(crate) fn handover(suite: &mut Suite) {
    for setting in settings(&suite.servers()) {
        let environment = suite.environment(setting, true);
        // The 30 ms case checks that a handover to a candidate that has only just joined is not slower. On
        // etcd it would be slower if the candidate's watch started at a past revision, because etcd serves
        // such watches only every 100 ms.
        for &millis in suite.cases(&[150, 30]) {
            let mut figure = Figure::new(setting, format!("queued {millis} ms ago"));
            // Run long enough for a hundred handovers, which the 99th percentile needs.
            (figure.samples, figure.time) = (20, Duration::from_secs(6));
            figure.is_slow = setting.polls();
            let queued_for = Duration::from_millis(millis);
            suite.compare_with_raw_pushes(&environment, queued_for);
            suite.measure_each(
                &figure,
                async || Pair::connect(environment.get().await?).await,
                async |(pair, _)| {
                    environment.get().await?.shift_poll_phase().await;
                    Ok(pair.hand_over(queued_for).await?.latency())
                },
            );
        }
    }
}
