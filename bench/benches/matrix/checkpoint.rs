//! The latency of a leader's sequential checkpoint saves. The baseline is a conditional write without an
//! election.

use bench::{
    baseline::CURSOR,
    clock,
    environment::settings,
    suite::{Figure, Suite},
};
use election::Candidate;

pub(crate) fn checkpoint(suite: &mut Suite) {
    for setting in settings(&suite.servers()) {
        let environment = suite.environment(setting, true);
        if setting.has_baseline() {
            let environment = environment.clone();
            let raw = async move || environment.get().await?.raw().await;
            suite.compare_with(None, raw, async |raw, iters| raw.conditional_writes(iters).await);
        }
        let figure = Figure::new(setting, "save");
        let lead = async || {
            let elector = environment.get().await?.local().await?.elector("checkpoint")?;
            Ok(elector.campaign(Candidate::new("bench")?).await?)
        };
        suite.measure(&figure, lead, async |leadership, iters| {
            let leadership = leadership.handle();
            // Save from a spawned task, as a worker would.
            let saves = tokio::spawn(async move {
                let start = clock::now_ns();
                for _ in 0..iters {
                    leadership.save_checkpoint(CURSOR).await?;
                }
                Ok(clock::since(start))
            });
            saves.await?
        });
    }
}
