//! A candidate: the simulated counterpart of `testkit::worker`.

use std::{sync::Arc, time::Duration};

use election_core::{Candidate, ElectionName, Elector, Leadership};
use history::{Leave, Phase, RecordedHandle, RecordingElector};
use rand::{RngExt, rngs::StdRng};
use tokio::time::sleep;

use crate::journal::Recorder;
use crate::scenario::Role;
use crate::shared::{Shared, must_stop, wait_for_stop};

/// The time limit of a resign. Longer than any session TTL in a run.
const RESIGN_WITHIN: Duration = Duration::from_secs(5);

/// One candidate in one election.
pub(super) struct Participant<'a> {
    election: &'a ElectionName,
    machine: usize,
    shared: Shared,
    recorder: Recorder,
    rng: StdRng,
}

impl<'a> Participant<'a> {
    pub(super) fn new(
        election: &'a ElectionName,
        machine: usize,
        shared: Shared,
        recorder: Recorder,
        rng: StdRng,
    ) -> Self {
        Self { election, machine, shared, recorder, rng }
    }

    fn millis(&mut self, range: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(range))
    }

    async fn stopped(&self) {
        wait_for_stop(&mut self.shared.stop.clone(), |stop| must_stop(Role::Candidate, self.machine, stop))
            .await;
    }

    fn must_stop(&self) -> bool {
        must_stop(Role::Candidate, self.machine, &self.shared.stop.borrow())
    }

    /// Campaigns repeatedly until it must stop. Never fails, because the journal is in memory.
    pub(super) async fn run(mut self, elector: &dyn Elector) -> anyhow::Result<()> {
        let id = format!("{}/{}", self.recorder.id, self.recorder.incarnation);
        let recorder = Arc::new(self.recorder.of(self.election));
        let elector = RecordingElector::new(elector, recorder, &id, RESIGN_WITHIN);
        while !self.must_stop() {
            let cancel = self.rng.random_bool(0.2);
            let wait = self.millis(0..300);
            let mut campaign = elector.campaign(Candidate::new(&self.recorder.id)?);
            let ended = tokio::select! {
                ended = &mut campaign => Some(ended),
                () = sleep(wait), if cancel => None,
                () = self.stopped() => None,
            };
            match ended {
                Some(Ok(leadership)) => self.lead(&elector, leadership).await?,
                Some(Err(_)) => {
                    let pause = self.millis(2..40);
                    sleep(pause).await;
                }
                None => elector.abandon(campaign, "cancelled")?,
            }
        }
        Ok(())
    }

    /// Holds one leadership until it ends.
    async fn lead(&mut self, elector: &RecordingElector<'_>, leadership: Leadership) -> anyhow::Result<()> {
        let handle = elector.recorded(leadership.handle());
        let (hold, leave) = (self.millis(5..500), Leave::draw(&mut self.rng, 0.6, 0.2));
        let (checks, units) = (self.millis(2..6), self.millis(4..30));
        let end = async {
            tokio::select! {
                () = sleep(hold), if leave != Leave::Stay => {}
                () = self.stopped() => {}
            }
        };
        let is_lost = tokio::select! {
            held = handle.hold(checks, end) => held?.is_none(),
            worked = self.work(&handle, units) => worked.map(|()| true)?,
        };
        // A lost leadership is also resigned or dropped, which must not affect its successor.
        let leave =
            if is_lost || leave == Leave::Stay { Leave::draw(&mut self.rng, 0.5, 0.5) } else { leave };
        if leave == Leave::Drop {
            return elector.abandon(leadership, "dropped");
        }
        // The elector records the result.
        let _ = elector.resign(leadership).await;
        Ok(())
    }

    /// Does units of work: reads the next number, then writes it as done. These are two requests, so only the fence can
    /// catch a change of leader between them.
    async fn work(&self, handle: &RecordedHandle, every: Duration) -> anyhow::Result<()> {
        let (sink, time) = (&self.shared.sink, &self.recorder.time);
        let writer = format!("{}/{}", self.recorder.id, self.recorder.incarnation);
        let token = handle.leadership.token();
        while handle.check()?.is_ok() {
            let next = sink.send(time.now(), self.election, token, None, &writer);
            if let Ok(Ok(unit)) = next.await {
                handle.record_unit(unit, Phase::Invoke, None)?;
                let written = sink.send(time.now(), self.election, token, Some(unit), &writer);
                let phase = match written.await {
                    Ok(Ok(_)) => Phase::Ok,
                    Ok(Err(())) => Phase::Fail,
                    Err(_) => Phase::Info,
                };
                handle.record_unit(unit, phase, None)?;
            }
            sleep(every).await;
        }
        Ok(())
    }
}
