//! The `Elector` trait: two candidates campaign and resign in turn, and an observer reports each leader.
//! See `docs/guide/backends.md`.

use election::{Candidate, LeaderEvent};
use futures::TryStreamExt;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // The library logs why it cannot connect, and keeps trying.
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(tracing::Level::WARN).init();

    // Without a URL, embed a single-member Raft group.
    let url = std::env::args().nth(1).unwrap_or_else(|| {
        let data = std::env::temp_dir().join("election-example-elector");
        format!("raft://127.0.0.1:7101?node=1&data={}", data.display())
    });
    let coordinator = election::connect(&url).await?;
    let elector = coordinator.elector("example-elector")?;

    // Any process can observe an election, whether or not it campaigns.
    let mut events = elector.observe();

    for name in ["alice", "bob"] {
        // Waits for as long as another candidate leads.
        let leadership = elector.campaign(Candidate::new(name)?).await?;
        let token = leadership.check()?;
        println!("{name} is elected with token {token}");

        // An observer may skip a short leadership, so wait for the event before resigning.
        while let Some(event) = events.try_next().await? {
            if let LeaderEvent::Elected(leader) = event
                && leader.token >= token
            {
                println!("the observer sees that {} leads", leader.id);
                break;
            }
        }

        elector.resign(leadership).await?;
        println!("{name} has resigned");
    }
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}
