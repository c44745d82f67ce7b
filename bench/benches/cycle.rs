//! Throughput of campaign and resign. The candidates share a session, and each has its own election.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use bench::{
    baseline::Create,
    clock,
    competitor::HashicorpRaft,
    environment::{Setting, is_available, settings},
    suite::{Figure, Goal, Suite, run},
};
use election::{Candidate, Coordinator, Elector};
use futures::future::try_join_all;
use testkit::Backend;

fn main() {
    run("cycle", env!("CARGO_BIN_EXE_driver"), cycle);
}

fn cycle(suite: &mut Suite) {
    let has_competitor = is_available(Backend::Raft) && HashicorpRaft::is_available();
    let settings = settings(&suite.servers());
    for setting in settings.into_iter().flat_map(|setting| [Some(setting), setting.diskless()]).flatten() {
        let environment = suite.environment(setting, true);
        for &candidates in suite.cases(&[1, 8, 64, 512]) {
            if !setting.is_measured_with(candidates) {
                continue;
            }
            let case = if setting.diskless { " without a disk" } else { "" };
            let goal = match setting.backend {
                Backend::Etcd | Backend::Zk => Some(Goal::AtLeastOfRaw(0.9)),
                Backend::Raft => Some(competitor_goal(setting, candidates)),
                _ => None,
            };
            let mut figure = Figure::new(setting, format!("{candidates}{case}"), goal);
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
                    // The cost of the backend's own create request, without the library.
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
            let own = async || electors(&*environment.get().await?.local().await?, candidates);
            suite.measure(&figure, own, async |electors, iters| rounds(electors, iters).await);
            if setting.is_embedded() && [1, 64].contains(&candidates) && !setting.diskless {
                let figure = Figure { case: format!("{candidates} in a client"), goal: None, ..figure };
                let of_client = async || {
                    let environment = environment.get().await?;
                    environment.local().await?;
                    electors(&*environment.remote().await?, candidates)
                };
                suite.measure(&figure, of_client, async |electors, iters| rounds(electors, iters).await);
            }
        }
    }
}

/// The goal against hashicorp/raft: never slower, and clearly faster with a disk, where group commit helps.
fn competitor_goal(setting: Setting, candidates: usize) -> Goal {
    Goal::AtLeastOfCompetitor(match candidates {
        1 if !setting.diskless => 1.5,
        64 if !setting.diskless => 5.0,
        _ => 1.0,
    })
}

fn electors(coordinator: &dyn Coordinator, candidates: usize) -> Result<Vec<Arc<dyn Elector>>> {
    let electors = (0..candidates).map(|i| Ok(coordinator.elector(&format!("cycle-{i}"))?));
    electors.collect()
}

/// How long it takes until each candidate has won and resigned `iters` times.
async fn rounds(electors: &[Arc<dyn Elector>], iters: u64) -> Result<Duration> {
    let start = clock::now_ns();
    let tasks = electors.iter().cloned().map(|elector| {
        tokio::spawn(async move {
            let candidate = Candidate::new("bench")?;
            for _ in 0..iters {
                elector.campaign(candidate.clone()).await?.resign().await?;
            }
            anyhow::Ok(())
        })
    });
    for done in try_join_all(tasks).await? {
        done?;
    }
    Ok(clock::since(start))
}
