//! The fault that promotes a PostgreSQL standby while the old primary keeps running.

use anyhow::Result;
use async_trait::async_trait;
use history::Effect;
use rand::rngs::StdRng;

use super::{Aim, Exercise, Fault, Injected, another, names, no_target};
use crate::cluster::Cluster;

/// The old primary still accepts connections and answers reads, but its commits wait for the promoted standby.
pub(super) struct Failover {
    pub(super) rng: StdRng,
    pub(super) standby: Option<usize>,
}

#[async_trait]
impl Fault for Failover {
    async fn aim(&mut self, cluster: &Cluster) -> Result<Aim> {
        let standby = another(&mut self.rng, cluster.servers().len(), cluster.service().leader().await?);
        self.standby = Some(standby);
        Ok(Aim { target: names(cluster, &[standby]), effect: Effect::Disturbs, ..Aim::default() })
    }

    async fn inject(&mut self, cluster: &Cluster) -> Result<()> {
        let Some(standby) = self.standby else { return Ok(()) };
        cluster.service().promote(standby).await
    }

    async fn heal(&mut self, cluster: &Cluster, injected: Injected) -> Result<Exercise> {
        if self.standby.is_none() {
            return Ok(no_target());
        }
        // A token of the new epoch shows that the workers have left the old primary while it was still running.
        let token_at =
            |moment| cluster.candidates().iter().filter_map(move |one| one.led_at(moment).ok()?).max();
        let (before, now) = (token_at(injected.before), token_at(history::Stamp::now()));
        cluster.service().rebuild_standbys().await?;
        let is_newer = before.zip(now).is_some_and(|(before, now)| now >> 44 > before >> 44);
        Ok(Exercise::when(is_newer, "no leader was seen in both epochs"))
    }
}
