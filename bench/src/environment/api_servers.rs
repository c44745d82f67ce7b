//! [`ApiServers`]: the Kubernetes API servers of a benchmark.

use std::path::{Path, PathBuf};

use anyhow::Result;
use testkit::kubernetes::{Access, Kubernetes, KubernetesOptions};

use super::setting::Setting;

/// Kubernetes API servers, each paired with one etcd member, and a namespace for the benchmark.
pub(super) struct ApiServers {
    pub(super) servers: Kubernetes,
    /// Administrator access through the API server that is paired with the etcd leader.
    pub(super) access: Access,
    /// The index of the API server that is paired with the etcd leader.
    pub(super) leader: usize,
    kubeconfig: PathBuf,
}

impl ApiServers {
    pub(super) async fn start(setting: Setting) -> Result<Self> {
        let etcd = testkit::etcd::EtcdOptions::new().nodes(setting.servers);
        let servers = Kubernetes::start(KubernetesOptions::new().nodes(setting.servers).etcd(etcd)).await?;
        let leader = servers.etcd().leader().await?;
        let access = servers.namespace().await?.at(&servers.endpoints()[leader]);
        Ok(Self { kubeconfig: access.kubeconfig()?, servers, access, leader })
    }

    pub(super) fn kubeconfig(&self) -> &Path {
        &self.kubeconfig
    }
}
