//! The verb `idle`: holds many elections on one session and does nothing else.

use anyhow::{Context, Result, anyhow};
use election::{Candidate, Coordinator, Leadership};
use futures::{StreamExt, TryStreamExt, stream};

use super::args::Args;
use super::event::{Event, Output};
use super::input::Input;
use crate::clock;
use crate::environment::CONCURRENCY;

/// Runs the verb until any line arrives on standard input, or the input ends.
pub(super) async fn run(
    coordinator: &Coordinator,
    args: &Args,
    mut input: Input,
    output: &Output,
) -> Result<()> {
    let start = clock::now_ns();
    let campaigns = stream::iter(0..args.elections).map(|i| async move {
        let elector = coordinator.elector(&format!("{}-{i}", args.election))?;
        elector.campaign(Candidate::new("c0")?).await
    });
    let held: Vec<Leadership> = campaigns.buffer_unordered(CONCURRENCY).try_collect().await?;
    let acquire_ns = clock::now_ns() - start;
    output.emit(&Event::Held { elections: held.len(), acquire_ns });
    // All leaderships share one session, so it is enough to watch the first. Watching each of them would
    // distort the memory measurement.
    let lost = async {
        match held.first() {
            Some(first) => first.cancelled().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        _ = input.line() => {}
        loss = lost => return Err(anyhow!(loss)).context("a leadership was lost while idle"),
    }
    held.iter()
        .try_for_each(|leadership| leadership.check().map(drop))
        .context("a leadership was lost while idle")
}
