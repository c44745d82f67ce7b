//! `elect observe`.

use anyhow::Result;
use clap::Args;
use election::ElectionName;
use futures::StreamExt;

use crate::{exit, options::Global};

/// Prints the leader of an election, and then every change
#[derive(Debug, Args)]
pub(crate) struct Observe {
    /// The election's name
    election: ElectionName,
}

impl Observe {
    pub(crate) async fn execute(self, global: &Global) -> Result<u8> {
        let coordinator = global.connect().await?;
        let mut events = coordinator.elector(self.election.as_str())?.observe();
        while let Some(event) = events.next().await {
            println!("{:?}", event?);
        }
        Ok(exit::SUCCESS)
    }
}
