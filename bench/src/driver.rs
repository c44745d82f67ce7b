//! The `driver` binary, whose line protocol lets any program run and measure one process of a backend.
//!
//! ```text
//! driver BACKEND VERB --endpoints H:P,H:P --election NAME [--ttl-ms N] [--candidates C] [--seconds S]
//!        [--warmup S] [--id ID] [--observers N] [--elections N] [--data-dir D]
//! ```
//!
//! The driver writes events to standard output, one JSON object per line (see `driver/event.rs`). It reads
//! commands from standard input, one per line (see `driver/input.rs`). Every timestamp is `CLOCK_MONOTONIC`
//! in nanoseconds. An `error` event, or the end of the output, means failure.
//!
//! The verb `shards` runs one member of the shard group NAME, which has `--elections` shards. The member
//! joins immediately, with the library's default settings. After `ready`, it emits `leader` and `lost` events
//! with a `shard` field. It also emits `lost` when it releases a shard voluntarily, before the next owner can
//! start. On `quit` or at the end of the input, the member hands over its shards and exits.
//! <!-- tested by `shards_are_lost_before_they_are_taken_after_a_join_and_at_quit` -->

mod args;
mod candidate;
mod connect;
mod cycle;
mod event;
mod fsync_counter;
mod herd;
mod idle;
mod input;
mod observer;
mod sampler;
mod shards;

use std::process::ExitCode;

use anyhow::Result;
use election::Coordinator;

pub use args::{Args, Verb};
use event::Output;
use input::Input;

/// Runs the verb. A failure produces an `error` event and a failing exit code.
pub async fn run(args: Args) -> ExitCode {
    let output = Output::stdout();
    match dispatch(&args, &output).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output.error(format!("{error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn dispatch(args: &Args, output: &Output) -> Result<()> {
    args.validate()?;
    let input = Input::stdin();
    if args.verb == Verb::Candidate {
        return candidate::run(args, input, output).await;
    }
    let coordinator = connect::connect(args).await?;
    let done = match args.verb {
        Verb::Cycle => cycle::run(&coordinator, args, output).await,
        Verb::Observer => observer::run(&coordinator, args, input, output).await,
        Verb::Herd => herd::run(&coordinator, args, input, output).await,
        Verb::Idle => idle::run(&coordinator, args, input, output).await,
        Verb::Shards => shards::run(coordinator.clone(), args, input, output).await,
        Verb::Candidate => unreachable!("handled above: a candidate accepts commands while connecting"),
    };
    close(&coordinator).await;
    done
}

/// Closes the coordinator, removing its records. A failure is only logged, because the records expire with the TTL.
async fn close(coordinator: &Coordinator) {
    if let Err(error) = coordinator.close().await {
        eprintln!("driver: {error}");
    }
}
