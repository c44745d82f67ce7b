//! A candidate, as `testkit::worker` is one, in a simulated process.

use std::{sync::Arc, time::Duration};

use election_core::{Candidate, ElectionName, Elector, Leadership};
use history::{Leave, Phase, RecordedHandle, RecordingElector};
use rand::{Rng, rngs::StdRng};
use tokio::time::sleep;

use super::{Role, is_over, told};
use crate::{journal::Recorder, machine::Shared};

/// How long a resign may take, whatever the group does. Longer than any session of a run.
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

    async fn over(&self) {
        told(&mut self.shared.stop.clone(), |orders| is_over(Role::Candidate, self.machine, orders)).await;
    }

    fn is_over(&self) -> bool {
        is_over(Role::Candidate, self.machine, &self.shared.stop.borrow())
    }

    /// Campaign after campaign, until it is told to end. Nothing here can fail: the journal is in memory.
    pub(super) async fn run(mut self, elector: &dyn Elector) -> anyhow::Result<()> {
        let id = format!("{}/{}", self.recorder.id, self.recorder.incarnation);
        let recorder = Arc::new(self.recorder.of(self.election));
        let elector = RecordingElector::new(elector, recorder, &id, RESIGN_WITHIN);
        while !self.is_over() {
            let cancel = self.rng.random_bool(0.2);
            let patience = self.millis(0..300);
            let mut campaign = elector.campaign(Candidate::new(&self.recorder.id)?);
            let ended = tokio::select! {
                ended = &mut campaign => Some(ended),
                () = sleep(patience), if cancel => None,
                () = self.over() => None,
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

    /// From the win to the end of one leadership.
    async fn lead(&mut self, elector: &RecordingElector<'_>, leadership: Leadership) -> anyhow::Result<()> {
        let handle = elector.recorded(leadership.handle());
        let (hold, leave) = (self.millis(5..500), Leave::draw(&mut self.rng, 0.6, 0.2));
        let (checks, units) = (self.millis(2..6), self.millis(4..30));
        let end = async {
            tokio::select! {
                () = sleep(hold), if leave != Leave::Stay => {}
                () = self.over() => {}
            }
        };
        let is_lost = tokio::select! {
            held = handle.hold(checks, end) => held?.is_none(),
            worked = self.work(&handle, units) => worked.map(|()| true)?,
        };
        // A lost leadership is given up, too: it must harm nobody.
        let leave =
            if is_lost || leave == Leave::Stay { Leave::draw(&mut self.rng, 0.5, 0.5) } else { leave };
        if leave == Leave::Drop {
            return elector.abandon(leadership, "dropped");
        }
        // The answer is recorded.
        let _ = elector.resign(leadership).await;
        Ok(())
    }

    /// Does one unit after the other. Reads which is next and writes it down as done: two requests, so that whatever
    /// happens in between is caught by the fence and by nothing else.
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
