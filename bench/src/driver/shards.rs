//! The verb `shards`: one member of a shard group, with the library's default settings. The member uses its
//! id as its candidate value.

use anyhow::{Context, Result};
use election::shards::ShardGroup;
use election::{Candidate, Coordinator, LeadershipHandle, Loss};

use super::args::Args;
use super::event::{Event, Output};
use super::input::{Command, Input};
use crate::clock;

/// Runs the member until `quit` or the end of the input, and then hands over the member's shards.
pub(super) async fn run(
    coordinator: Coordinator,
    args: &Args,
    mut input: Input,
    output: &Output,
) -> Result<()> {
    let shards = args.elections.try_into().context("`--elections` (the number of shards) is too large")?;
    let group = ShardGroup::new(&coordinator, &args.election, shards)?;
    let candidate = Candidate::new(&args.id)?.with_value(args.id.clone())?;
    output.emit(&Event::Ready { id: Some(&args.id), t: Some(clock::now_ns()) });
    let quit = async {
        while let Some(line) = input.line().await
            && !matches!(Command::parse(&line), Ok(Command::Quit))
        {
            output.error(format!("unknown command {line:?}: the verb `shards` accepts only `quit`"));
        }
    };
    let (id, output) = (args.id.clone(), output.clone());
    let work = move |shard, leadership| own(id.clone(), shard, leadership, output.clone());
    let worker = group.candidate(candidate).spawn(work)?;
    tokio::select! {
        _ = quit => {}
        () = worker.stopping() => {}
    }
    Ok(worker.shutdown().await?)
}

async fn own(id: String, shard: u32, leadership: LeadershipHandle, output: Output) -> Result<()> {
    // Read the clock before the check, so that the timestamp is within the leadership even if the process
    // pauses here.
    let t = clock::now_ns();
    let token = leadership.check()?.get();
    output.emit(&Event::Leader { id: &id, val: &id, t, token, shard: Some(shard) });
    let owned = Owned { id, shard, leadership, output };
    owned.leadership.cancelled().await;
    Ok(())
}

/// A guard that emits `lost` on drop, because the worker drops a shard's future when the shard is lost. When
/// a shard is released voluntarily, the worker resigns only after this guard has been dropped.
struct Owned {
    id: String,
    shard: u32,
    leadership: LeadershipHandle,
    output: Output,
}

impl Drop for Owned {
    fn drop(&mut self) {
        let reason = match self.leadership.check() {
            Ok(_) | Err(Loss::Resigned | Loss::Stopped(_)) => "Closed".to_owned(),
            Err(loss) => format!("{loss:?}"),
        };
        let (t, token) = (clock::now_ns(), self.leadership.token().get());
        self.output.emit(&Event::Lost { id: &self.id, reason, token, t, shard: Some(self.shard) });
    }
}
