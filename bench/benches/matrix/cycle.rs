//! Throughput of campaign and resign. The candidates share a session, and each has its own election.

use bench::{
    baseline::Create,
    competitor::HashicorpRaft,
    environment::{is_available, settings},
    suite::{Figure, Suite},
    throughput::campaign_and_resign,
};
use testkit::Backend;

pub(crate) fn cycle(suite: &mut Suite) {
    let has_competitor = is_available(Backend::Raft) && HashicorpRaft::is_available();
    for setting in settings(&suite.servers()) {
        let environment = suite.environment(setting, true);
        for &candidates in suite.cases(&[1, 8, 64, 512]) {
            if !setting.is_measured_with(candidates) {
                continue;
            }
            let mut figure = Figure::new(setting, candidates);
            figure.elements = candidates as u64;
            let raw = || {
                let environment = environment.clone();
                async move || environment.get().await?.raw().await
            };
            match setting.backend {
                Backend::Memory | Backend::Paxos | Backend::Kubernetes | Backend::Redis | Backend::S3 => {}
                Backend::Raft => {
                    if has_competitor {
                        let name = HashicorpRaft::subject(setting);
                        let start = async move || HashicorpRaft::start(setting).await;
                        suite.compare_with(Some(name), start, async move |group, iters| {
                            group.rounds(candidates, iters).await
                        });
                    }
                }
                Backend::Etcd | Backend::Zk | Backend::Postgres => {
                    // Also compare with the exact create request that the backend sends, but without the
                    // library.
                    suite.compare_with(Some(format!("asking-{setting}")), raw(), async move |raw, iters| {
                        raw.rounds(Create::Asking, candidates, iters).await
                    });
                }
            }
            // Concurrent candidates on embedded Raft share fsyncs (group commit), so the bare disk is a baseline only
            // for a single candidate.
            if setting.has_baseline() && !(setting.is_embedded() && candidates > 1) {
                suite.compare_with(None, raw(), async move |raw, iters| {
                    raw.rounds(Create::Plain, candidates, iters).await
                });
            }
            let own = async || environment.get().await?.local().await;
            suite.measure(&figure, own, async |session, iters| {
                campaign_and_resign(session, candidates, iters).await
            });
            if setting.is_embedded() && [1, 64].contains(&candidates) {
                let figure = Figure { case: format!("{candidates} in a client"), ..figure };
                let of_client = async || {
                    let environment = environment.get().await?;
                    environment.local().await?;
                    environment.remote().await
                };
                suite.measure(&figure, of_client, async |session, iters| {
                    campaign_and_resign(session, candidates, iters).await
                });
            }
        }
    }
}
