//! A leader on any adapter. The test writes the function `adapter::from_url`.

mod adapter;

use election::postgres::Config;
use election::{Coordinator, LeadershipHandle};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let url = std::env::args().nth(1).expect("a URL");
    let mut config = Config::default().with_client(adapter::from_url(url).await?);
    config.create = true;
    let work = async |leadership: LeadershipHandle| {
        println!("leading with token {}", leadership.token());
        leadership.cancelled().await;
        anyhow::Ok(())
    };
    let coordinator = Coordinator::connect(config).await?;
    let worker = coordinator.spawn("report", work)?;
    worker.stopping_on_signal().await;
    worker.shutdown().await?;
    if let Err(error) = coordinator.close().await {
        eprintln!("warning: {error}"); // harmless: the session expires by itself
    }
    Ok(())
}
