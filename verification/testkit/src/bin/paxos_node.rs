//! Runs one member of a Paxos group, like `raft-node` does for Raft. The first argument is the member's URL.
//! The process prints a line when it is ready.
#![forbid(unsafe_code)]

use anyhow::{Context, Result};
use election::paxos::Member;
use tracing_subscriber::EnvFilter;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let log = tracing_subscriber::fmt().with_env_filter(EnvFilter::from_default_env());
    log.with_writer(std::io::stderr).with_ansi(false).init();
    let config =
        std::env::args().nth(1).context("give the member's URL")?.parse::<election::paxos::Config>()?;
    let member = Member::start(&config).await?;
    let leader = member.ready().await;
    println!("ready node={} leader={leader}", config.node.map_or(0, |node| node.id));
    election::shutdown_signal().await;
    member.shutdown().await;
    Ok(())
}
