//! The `driver` binary, whose line protocol lets any program run and measure one process of a backend.
//!
//! ```text
//! driver BACKEND VERB --endpoints H:P,H:P --election NAME [--ttl-ms N] [--candidates C] [--seconds S]
//!        [--warmup S] [--id ID] [--observers N] [--elections N] [--data-dir D]
//! ```
//!
//! Events are JSON objects, one per line on the standard output (`event`); commands are lines on the
//! standard input (`input`); every time is `CLOCK_MONOTONIC` in nanoseconds. An `error` event, or the end of
//! the output, means failure.
//!
//! The verb `shards` is one member of the group NAME, which has `--elections` shards. It joins at once, with the library's
//! default settings. After `ready`, it emits `leader` and `lost` with the field `shard`. It also emits `lost` when it gives
//! a shard up, before the next owner can start. At `quit` or the end of the input, it hands over its shards and exits.
//! <!-- tested by `shards_are_lost_before_they_are_taken_after_a_join_and_at_quit` -->

mod args;
mod candidate;
mod connect;
mod cycle;
mod event;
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
        Verb::Candidate => unreachable!("handled above: it accepts commands before it is connected"),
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
