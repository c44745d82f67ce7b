//! [`ApiServers`]: the Kubernetes API servers of a benchmark.

use std::path::{Path, PathBuf};

use anyhow::Result;
use testkit::kubernetes::{Access, Kubernetes, KubernetesOptions};

use super::{counters, setting::Setting};

/// Kubernetes API servers, each paired with one etcd member, and a namespace for the benchmark.
pub(super) struct ApiServers {
    pub(super) servers: Kubernetes,
    /// Administrator access through the API server that is paired with the etcd leader.
    pub(super) access: Access,
    /// The index of the API server that is paired with the etcd leader.
    pub(super) leader: usize,
    /// A description of the servers' settings, for the report.
    pub(super) flags: String,
    kubeconfig: PathBuf,
}

impl ApiServers {
    pub(super) async fn start(setting: Setting) -> Result<Self> {
        let etcd = testkit::etcd::EtcdOptions::new().nodes(setting.servers);
        let flags = format!("RBAC, TLS, GOGC=300, an etcd member each with {}", etcd.describe());
        let servers = Kubernetes::start(KubernetesOptions::new().nodes(setting.servers).etcd(etcd)).await?;
        let leader = servers.etcd().leader().await?;
        let access = servers.namespace().await?.at(&servers.endpoints()[leader]);
        Ok(Self { kubeconfig: access.kubeconfig()?, servers, access, leader, flags })
    }

    pub(super) fn kubeconfig(&self) -> &Path {
        &self.kubeconfig
    }

    /// Returns the process ids of the API servers and the etcd members.
    pub(super) fn pids(&self) -> Vec<u32> {
        let (servers, etcd) = (&self.servers, self.servers.etcd());
        (0..servers.nodes()).flat_map(|i| [servers.node(i).id(), etcd.node(i).id()]).flatten().collect()
    }

    /// Returns the number of Lease requests that the API servers have answered, and the number of etcd's
    /// fsyncs.
    pub(super) async fn counters(&self) -> Result<(Option<f64>, Option<f64>)> {
        let mut requests = 0.0;
        for i in 0..self.servers.nodes() {
            let metrics = self.servers.metrics(i).await?;
            let series = metrics.lines().filter(|line| line.starts_with("apiserver_request_total{"));
            let leases = series.filter(|line| line.contains(r#"resource="leases""#));
            requests += leases.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>();
        }
        Ok((Some(requests), counters::of_etcd(self.servers.etcd()).await?.1))
    }
}
