//! A leader on any adapter. The test writes the function `adapter::from_url`.

mod adapter;

use election::LeadershipHandle;
use election::postgres::{Config, PostgresCoordinator};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let url = std::env::args().nth(1).expect("a URL");
    let mut config = Config::default().with_client(adapter::from_url(url).await?);
    config.create = true;
    let work = async |leadership: LeadershipHandle| {
        println!("leading with token {}", leadership.token());
        leadership.lost().await;
        anyhow::Ok(())
    };
    let worker = PostgresCoordinator::connect(config).await?.spawn("report", work)?;
    worker.stopping().await;
    Ok(worker.shutdown().await?)
}
