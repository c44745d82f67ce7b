//! The simulated administrator, which removes members and deposes leaders. It retries each action until it
//! succeeds.

use std::time::Duration;

use election_core::{ElectionName, Error, ErrorKind};
use election_embedded::Admin;
use history::{Effect, Fault, Phase};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::journal::Recorder;
use crate::scenario::{Engine, Kind};
use crate::shared::{Shared, Task, wait_for_stop};

/// Performs tasks in order until the process must stop.
pub(super) async fn run(
    config: &Engine,
    machine: usize,
    shared: &Shared,
    recorder: &Recorder,
    mut rng: StdRng,
) -> Result<(), Error> {
    let admin = match config {
        Engine::Raft { config, .. } => config.admin().await?,
        Engine::Paxos(config) => config.admin().await?,
    };
    let mut stop = shared.stop.clone();
    let work = async {
        loop {
            match shared.tasks.next().await {
                Task::Remove(member) => {
                    until_done(recorder, &mut rng, || admin.remove_member(member, false)).await?;
                }
                Task::Delete(election) => {
                    depose(&admin, &election, Kind::DeleteRecord, shared, recorder, &mut rng).await?
                }
                Task::EndSession(election) => {
                    depose(&admin, &election, Kind::EndSession, shared, recorder, &mut rng).await?
                }
            }
            shared.tasks.finish();
        }
    };
    tokio::select! {
        ended = work => ended,
        () = wait_for_stop(&mut stop, |stop| stop.all || stop.drain == Some(machine)) => Ok(()),
    }
}

/// Retries until the request succeeds or is rejected as invalid.
async fn until_done<T, F>(recorder: &Recorder, rng: &mut StdRng, ask: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    loop {
        match ask().await {
            Err(error) if error.kind() != ErrorKind::InvalidConfig => recorder.note(&error.to_string()),
            answer => return answer,
        }
        sleep(Duration::from_millis(rng.random_range(5..50))).await;
    }
}

/// Deposes the leader, if there is one. The journal shows the fault as active until the group gives a
/// definite response: until then, an attempt that timed out may still take effect.
async fn depose(
    admin: &Admin,
    election: &ElectionName,
    kind: Kind,
    shared: &Shared,
    recorder: &Recorder,
    rng: &mut StdRng,
) -> Result<(), Error> {
    let queue = until_done(recorder, rng, || admin.queue(election)).await?;
    let Some((place, token)) = queue.first().and_then(|first| Some((first, first.token?))) else {
        return Ok(());
    };
    let is_forced = kind == Kind::DeleteRecord;
    let fault = Fault {
        number: shared.journal.next_fault_number(),
        kind: kind.name().into(),
        target: place.id.clone(),
        effect: if is_forced { Effect::Deposes } else { Effect::RefusesRenewals },
        token: Some(token.get()),
        ..Fault::default()
    };
    // A session takes part in every election.
    let affected = if is_forced { std::slice::from_ref(election) } else { &shared.settings.elections[..] };
    let record = |phase| {
        affected
            .iter()
            .for_each(|it| shared.journal.fault_in(it.as_str(), recorder.time.now(), &fault, phase));
    };
    record(Phase::Invoke);
    record(Phase::Info);
    if is_forced {
        until_done(recorder, rng, || admin.force_remove(election, place)).await?;
    } else {
        until_done(recorder, rng, || admin.remove(election, place)).await?;
    }
    record(Phase::Info);
    record(Phase::Ok);
    Ok(())
}
