//! Connections that are silently dropped without a TCP reset, as when a firewall or NAT loses its state. New
//! connections still work.

use std::time::Duration;

use anyhow::{Context, Result};
use election_core::{Candidate, Coordinator};
use futures::future::try_join_all;
use testkit::proxy::{Proxy, Told};

use crate::group::{Group, lead};

/// Short enough that the session would expire if the client waited for a connection's read timeout.
const TTL: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_leadership_survives_the_silent_loss_of_its_connections() -> Result<()> {
    let group = Group::founded(3).await?;
    let links = try_join_all(group.addresses().iter().map(|address| Proxy::to(address))).await?;
    let mut config = group.config("")?;
    config.servers = links.iter().map(Proxy::endpoint).collect();
    config.session.ttl = TTL;
    let client = Coordinator::connect(config).await?;
    let leadership = lead(&client, "e", Candidate::new("a")?).await?;
    for link in &links {
        link.forget(Told::Nobody);
    }
    leadership.sleep(TTL).await.context("TIMING: no renewal passed on a new connection")?;
    leadership.save_checkpoint("invoice 7").await?;
    assert!(links.iter().any(|link| link.disturbed() > 0), "no connection was dropped");
    Ok(())
}
