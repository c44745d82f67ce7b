//! The demo's payment provider and mail server on their own, for the programs of `docs/guide/payments.md`.

use std::time::Duration;

use examples::provider::{Options, Outcome, Provider};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8080".to_owned());
    let options = Options { latency: Duration::from_millis(100), honours_keys: true };
    let provider = Provider::start(&address, options).await?;
    let mut requests = provider.intercept();
    println!("listening on {address}");
    while let Some(request) = requests.recv().await {
        let reference = &request.reference;
        match request.outcome {
            Outcome::Executed(1) => println!("{reference}: done"),
            Outcome::Executed(count) => println!("{reference}: DONE {count} TIMES"),
            Outcome::Declined => println!("{reference}: declined"),
            Outcome::Replayed => println!("{reference}: known key, returning the first result"),
            Outcome::InProgress => println!("{reference}: known key, the first request is in progress"),
            Outcome::KeyReused => println!("{reference}: the key was used for a different request"),
        }
    }
    Ok(())
}
