//! The Kubernetes baseline: updates of a Lease, each conditional on the version that the previous update
//! returned.

use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use futures::future::try_join_all;
use k8s_openapi::api::coordination::v1::Lease;
use kube::{Api, ResourceExt};
use tokio::time::sleep;

use super::{CURSOR, Create, Raw};
use crate::clock;

/// A client, and the latest version of one Lease for each candidate.
pub(crate) struct RawKubernetes {
    api: Api<Lease>,
    leases: Vec<Lease>,
}

impl RawKubernetes {
    pub(crate) fn new(client: kube::Client) -> Self {
        Self { api: Api::default_namespaced(client), leases: Vec::new() }
    }

    async fn create_up_to(&mut self, count: usize) -> Result<()> {
        while self.leases.len() < count {
            let mut lease = Lease::default();
            lease.metadata.generate_name = Some("raw-".to_owned());
            self.leases.push(self.api.create(&Default::default(), &lease).await?);
        }
        Ok(())
    }
}

/// Toggles the Lease's holder. The API server would not commit an update that changes nothing.
async fn write(api: &Api<Lease>, lease: &mut Lease) -> Result<()> {
    let holder = &mut lease.spec.get_or_insert_default().holder_identity;
    *holder = holder.is_none().then(|| "bench".to_owned());
    // Like the backend, omit `managedFields`, which the API server maintains itself.
    lease.metadata.managed_fields = None;
    *lease = api.replace(&lease.name_any(), &Default::default(), lease).await?;
    Ok(())
}

#[async_trait]
impl Raw for RawKubernetes {
    /// Ignores `_create`, because the response to an update always contains the whole election.
    async fn rounds(&mut self, _create: Create, candidates: usize, iters: u64) -> Result<Duration> {
        self.create_up_to(candidates).await?;
        let start = clock::now_ns();
        let tasks = self.leases.drain(..candidates).map(|mut lease| {
            let api = self.api.clone();
            tokio::spawn(async move {
                for _ in 0..2 * iters {
                    write(&api, &mut lease).await?;
                }
                anyhow::Ok(lease)
            })
        });
        let leases = try_join_all(tasks).await?;
        let time = clock::since(start);
        self.leases.extend(leases.into_iter().collect::<Result<Vec<_>>>()?);
        Ok(time)
    }

    async fn conditional_writes(&mut self, iters: u64) -> Result<Duration> {
        self.create_up_to(1).await?;
        self.leases[0].annotations_mut().insert("cursor".to_owned(), CURSOR.to_owned());
        let start = clock::now_ns();
        for _ in 0..iters {
            write(&self.api, &mut self.leases[0]).await?;
        }
        Ok(clock::since(start))
    }

    /// Times each write until its response. A watcher receives the write's event at about the same time.
    async fn pushes(&mut self, iters: u64, rest: Duration) -> Result<Duration> {
        self.create_up_to(1).await?;
        let mut sum = Duration::ZERO;
        for _ in 0..iters {
            sleep(rest).await;
            let start = clock::now_ns();
            write(&self.api, &mut self.leases[0]).await?;
            sum += clock::since(start);
        }
        Ok(sum)
    }
}
