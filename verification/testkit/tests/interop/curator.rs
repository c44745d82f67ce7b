//! The interoperability tests with Curator's `LeaderLatch`.

use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use testkit::interop::Latch;
use testkit::need::{self, Tool};
use testkit::service::{Service, ZkService};
use testkit::zk::{Zk, ZkOptions};
use tokio::time::timeout;

use crate::helpers::SOON;
use crate::laws::{self, Side, Theirs};

/// Long enough for a JVM that shares two cores with others.
const SESSION: Duration = Duration::from_secs(6);

struct Curator(ZkService);

async fn side(nodes: usize) -> Result<Curator> {
    need::require(Tool::Curator)?;
    let servers = Zk::start(ZkOptions::new().nodes(nodes).tick(Duration::from_secs(1))).await?;
    Ok(Curator(ZkService::over(servers, SESSION)))
}

#[async_trait]
impl Side for Curator {
    fn service(&self) -> &dyn Service {
        &self.0
    }

    async fn join(&self, path: &str, value: &str) -> Result<Box<dyn Theirs>> {
        // Curator stores the latch's id as the data of its znode, so pass the value as the id.
        Ok(Box::new(Latch::join(&self.0.endpoints().join(","), path, value, SESSION).await?))
    }
}

#[async_trait]
impl Theirs for Latch {
    async fn leads(&mut self) -> Result<()> {
        self.leads(SOON).await
    }

    fn leads_now(&mut self) -> bool {
        self.leads_now()
    }

    async fn sees(&mut self, value: &str) -> Result<()> {
        // Poll, because Curator reads from its own server, which may lag behind the others.
        let look = async {
            while self.sees().await?.as_deref() != Some(value) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            anyhow::Ok(())
        };
        timeout(SOON, look).await.with_context(|| format!("their observer does not see {value:?}"))?
    }

    async fn resign(&mut self) -> Result<()> {
        self.resign().await
    }
}

laws::hold!();
