//! [`RecordingElector`]: an [`Elector`] wrapper that records what a candidate does. Both the testkit's worker
//! processes and the simulation use it.

use std::{
    fmt,
    future::pending,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use async_trait::async_trait;
use election_core::{
    Candidate, ElectionName, Elector, Error, ErrorKind, FencingToken, LeaderEvents, Leadership,
    LeadershipHandle, Loss, Operation, fencing::Fenced,
};
use futures::FutureExt;
use rand::RngExt;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::{Event, Loaded, Op, Phase, Recorder, Stamp};

/// A destination for the history events of one process. (The name is the verb; this is not a candidate's record.)
pub trait Record: Send + Sync {
    /// Timestamps the event and stores it.
    fn record(&self, event: Event) -> Result<()>;

    /// The current `CLOCK_MONOTONIC` time, on the same clock as the timestamps.
    fn now_ns(&self) -> u64;
}

impl Record for Recorder {
    fn record(&self, event: Event) -> Result<()> {
        self.record(event)
    }

    fn now_ns(&self) -> u64 {
        Stamp::now().mono_ns
    }
}

/// How a test candidate ends its leadership.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Leave {
    /// It resigns.
    Resign,
    /// It drops the leadership.
    Drop,
    /// It keeps leading.
    Stay,
}

impl Leave {
    /// Picks `Resign` and `Drop` with the given probabilities, and `Stay` otherwise.
    pub fn draw(rng: &mut impl RngExt, resign: f64, drop: f64) -> Self {
        match rng.random_range(0.0..1.0) {
            drawn if drawn < resign => Self::Resign,
            drawn if drawn < resign + drop => Self::Drop,
            _ => Self::Stay,
        }
    }
}

/// Adds the error to the event as its `reason` and `note`.
pub fn failed(error: &Error, event: Event) -> Event {
    let fenced = error.downcast_ref::<Fenced>().is_some();
    let reason = if fenced { "fenced".to_owned() } else { format!("{:?}", error.kind()) };
    Event { reason: Some(reason), note: Some(error.to_string()), ..event }
}

/// A leadership handle that records every check.
#[derive(Clone)]
pub struct RecordedHandle {
    /// The wrapped handle.
    pub leadership: LeadershipHandle,
    recorder: Arc<dyn Record>,
    campaign: u64,
    shard: Option<u32>,
}

impl RecordedHandle {
    /// Wraps the leadership of a shard, and records it as won. Its group has campaigned, so the token is the campaign's number.
    ///
    /// # Errors
    /// If an event cannot be recorded.
    pub fn of_shard(leadership: LeadershipHandle, recorder: Arc<dyn Record>, shard: u32) -> Result<Self> {
        let handle = Self { campaign: leadership.token().get(), leadership, recorder, shard: Some(shard) };
        handle.recorder.record(handle.event(Op::Campaign, Phase::Invoke))?;
        handle.recorder.record(handle.event(Op::Campaign, Phase::Ok))?;
        Ok(handle)
    }

    /// Records that a shard's work returns. Its group resigns only then, so the claim lasts until now.
    ///
    /// # Errors
    /// If the event cannot be recorded.
    pub fn record_return(&self) -> Result<()> {
        self.recorder.record(self.event(Op::Resign, Phase::Invoke))
    }

    /// Checks the leadership and records the result. The clock is read before the check and the deadline after it, so a
    /// concurrent renewal can only make the recorded deadline later.
    ///
    /// # Errors
    /// If the event cannot be recorded.
    pub fn check(&self) -> Result<Result<FencingToken, Loss>> {
        let began = self.recorder.now_ns();
        let clock = self.leadership.now();
        let checked = self.leadership.check();
        let valid_until = self.leadership.valid_until().ok();
        self.recorder.record(Event {
            began_ns: Some(began),
            clock_ns: Some(clock.as_nanos()),
            valid_until: valid_until.filter(|_| checked.is_ok()).map(|at| at.as_nanos()),
            reason: checked.err().map(|loss| format!("{loss:?}")),
            ..self.event(Op::Check, if checked.is_ok() { Phase::Ok } else { Phase::Fail })
        })?;
        Ok(checked)
    }

    /// Checks every `check_every` until `end` completes, and returns its output. `None` if the leadership is lost
    /// first.
    ///
    /// # Errors
    /// If a check or the loss cannot be recorded.
    pub async fn hold<T>(&self, check_every: Duration, end: impl Future<Output = T>) -> Result<Option<T>> {
        let (mut lost, mut end) = (pin!(self.leadership.ended().fuse()), pin!(end));
        let mut is_lost = false;
        let mut ticks = interval(check_every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                loss = &mut lost, if !is_lost => {
                    is_lost = true;
                    let reason = Some(format!("{loss:?}"));
                    self.recorder.record(Event { reason, ..self.event(Op::Lost, Phase::Info) })?;
                }
                _ = ticks.tick() => if self.check()?.is_err() { return Ok(None) },
                ended = &mut end => return Ok(Some(ended)),
            }
        }
    }

    /// Loads the checkpoint and saves it, again and again with this pause, and records both. Every fourth save is
    /// dropped within milliseconds. It returns only with an error.
    ///
    /// # Errors
    /// If an event cannot be recorded, or a request fails for another reason than an outage or a lost leadership.
    pub async fn keep_checkpoint(&self, pause: Duration) -> Result<!> {
        for number in 1.. {
            if number % 3 == 1 {
                self.load().await?;
            }
            let patience =
                if number % 4 == 0 { Duration::from_millis(number % 5) } else { Duration::from_secs(60) };
            self.record_save(number, Phase::Invoke)?;
            timeout(patience, self.save(number)).await.unwrap_or(Ok(None))?;
            sleep(pause).await;
        }
        pending().await
    }

    /// Counts on from the checkpoint until a check fails: does a unit of work that takes this long, and saves its number.
    ///
    /// # Errors
    /// As [`keep_checkpoint`](Self::keep_checkpoint).
    pub async fn count(&self, unit: Duration) -> Result<()> {
        let Some(mut number) = self.persist(unit, || self.load()).await? else { return Ok(()) };
        while self.check()?.is_ok() {
            number += 1;
            sleep(unit).await;
            self.record_save(number, Phase::Invoke)?;
            self.persist(unit, || self.save(number)).await?;
        }
        Ok(())
    }

    /// Repeats a request with this pause until it is answered, or a check fails.
    async fn persist<T, F>(&self, pause: Duration, request: impl Fn() -> F) -> Result<Option<T>>
    where
        F: Future<Output = Result<Option<T>>>,
    {
        loop {
            let answer = request().await?;
            if answer.is_some() || self.check()?.is_err() {
                return Ok(answer);
            }
            sleep(pause).await;
        }
    }

    /// Loads the checkpoint and records that. Returns its number, or 0 if it is empty.
    async fn load(&self) -> Result<Option<u64>> {
        let began_ns = Some(self.recorder.now_ns());
        let Some(checkpoint) = answered(self.leadership.load_checkpoint().await)? else { return Ok(None) };
        let number = String::from_utf8_lossy(&checkpoint.value).parse();
        let save = checkpoint.token.map(|token| number.map(|number| (token.get(), number))).transpose();
        let save = save.with_context(|| format!("no worker has saved {checkpoint:?}"))?;
        let loaded = Some(Loaded { save, may_be_stale: checkpoint.may_be_stale });
        self.recorder.record(Event { began_ns, loaded, ..self.event(Op::Load, Phase::Ok) })?;
        Ok(Some(save.map_or(0, |(_, number)| number)))
    }

    /// Saves a number, and records it if that is acknowledged.
    async fn save(&self, number: u64) -> Result<Option<()>> {
        let saved = answered(self.leadership.save_checkpoint(number.to_string()).await)?;
        saved.map(|()| self.record_save(number, Phase::Ok)).transpose()
    }

    fn record_save(&self, number: u64, phase: Phase) -> Result<()> {
        self.recorder.record(Event { unit: Some(number), ..self.event(Op::Save, phase) })
    }

    /// Records the start or the outcome of a fenced unit of work.
    ///
    /// # Errors
    /// If the event cannot be recorded.
    pub fn record_unit(&self, unit: u64, phase: Phase, error: Option<&Error>) -> Result<()> {
        let event = Event { unit: Some(unit), ..self.event(Op::Unit, phase) };
        self.recorder.record(error.map_or(event.clone(), |error| failed(error, event)))
    }

    fn event(&self, op: Op, phase: Phase) -> Event {
        let token = Some(self.leadership.token().get());
        Event { token, number: Some(self.campaign), shard: self.shard, ..Event::new(op, phase) }
    }
}

/// Returns `None` after an outage or the loss of the leadership.
fn answered<T>(answer: election_core::Result<T>) -> Result<Option<T>> {
    match answer {
        Err(error) if error.is_retryable() || error.kind() == ErrorKind::NotLeader => Ok(None),
        answer => Ok(Some(answer?)),
    }
}

/// Records every campaign and every resignation of a candidate, also those that
/// [`ElectorExt::lead`](election_core::ElectorExt::lead) makes. A candidate's value becomes `<id>/<incarnation>/<campaign>`.
pub struct RecordingElector<'a> {
    elector: &'a dyn Elector,
    recorder: Arc<dyn Record>,
    /// `<id>/<incarnation>`.
    id: &'a str,
    /// The timeout of a resignation.
    resign_within: Duration,
    /// The number of campaigns so far. Only one runs at a time.
    campaigns: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
enum State {
    #[default]
    Idle,
    Campaigning,
    Leading(RecordedHandle),
}

impl<'a> RecordingElector<'a> {
    /// Wraps the elector of process `id` (`<id>/<incarnation>`). A resignation that exceeds `resign_within` is recorded
    /// as hanging.
    pub fn new(
        elector: &'a dyn Elector,
        recorder: Arc<dyn Record>,
        id: &'a str,
        resign_within: Duration,
    ) -> Self {
        Self { elector, recorder, id, resign_within, campaigns: AtomicU64::new(0), state: Mutex::default() }
    }

    /// Wraps the leadership that the latest campaign won.
    pub fn recorded(&self, leadership: LeadershipHandle) -> RecordedHandle {
        let campaign = self.campaigns.load(Ordering::SeqCst);
        RecordedHandle { leadership, recorder: Arc::clone(&self.recorder), campaign, shard: None }
    }

    /// Whether the candidate has won and not yet resigned.
    pub fn leads(&self) -> bool {
        matches!(*self.state(), State::Leading(_))
    }

    /// Drops a campaign future, a leadership or a `lead` future, and records the campaign or leadership that ends with
    /// it.
    ///
    /// # Errors
    /// If an event cannot be recorded.
    pub fn abandon<F>(&self, future: F, why: &str) -> Result<()> {
        let state = std::mem::take(&mut *self.state());
        match state {
            State::Idle => drop(future),
            State::Campaigning => {
                drop(future);
                // The campaign's record is withdrawn in the background.
                self.recorder.record(Event { reason: Some(why.into()), ..self.event(Phase::Info) })?;
            }
            State::Leading(handle) => {
                self.recorder.record(handle.event(Op::Drop, Phase::Invoke))?;
                drop(future);
                self.recorder.record(handle.event(Op::Drop, Phase::Ok))?;
                // This check must fail; the history checker verifies that.
                let _ = handle.check()?;
            }
        }
        Ok(())
    }

    fn begin_campaign(&self, candidate: Candidate) -> election_core::Result<Candidate> {
        let number = self.campaigns.fetch_add(1, Ordering::SeqCst) + 1;
        let candidate = candidate.with_value(format!("{}/{number}", self.id))?;
        self.record(self.event(Phase::Invoke))?;
        *self.state() = State::Campaigning;
        Ok(candidate)
    }

    fn end_campaign(&self, ended: Result<&Leadership, &Error>) -> election_core::Result<()> {
        match ended {
            Ok(leadership) => {
                self.record(Event {
                    token: Some(leadership.token().get()),
                    clock_ns: Some(leadership.now().as_nanos()),
                    valid_until: leadership.valid_until().ok().map(|at| at.as_nanos()),
                    ..self.event(Phase::Ok)
                })?;
                *self.state() = State::Leading(self.recorded(leadership.handle()));
                Ok(())
            }
            Err(error) => {
                *self.state() = State::Idle;
                self.record(failed(error, self.event(Phase::Fail)))
            }
        }
    }

    fn event(&self, phase: Phase) -> Event {
        Event { number: Some(self.campaigns.load(Ordering::SeqCst)), ..Event::new(Op::Campaign, phase) }
    }

    fn record(&self, event: Event) -> election_core::Result<()> {
        self.recorder.record(event).map_err(recording_error)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An incomplete history proves nothing, so a failed write becomes a non-retryable error, which ends the process.
fn recording_error(error: anyhow::Error) -> Error {
    Error::new(ErrorKind::InvalidConfig, Operation::Campaign).with_message(format!("{error:#}"))
}

#[async_trait]
impl Elector for RecordingElector<'_> {
    fn election(&self) -> &ElectionName {
        self.elector.election()
    }

    async fn campaign(&self, candidate: Candidate) -> election_core::Result<Leadership> {
        let ended = self.elector.campaign(self.begin_campaign(candidate)?).await;
        self.end_campaign(ended.as_ref())?;
        ended
    }

    async fn try_campaign(&self, candidate: Candidate) -> election_core::Result<Option<Leadership>> {
        let ended = self.elector.try_campaign(self.begin_campaign(candidate)?).await;
        match ended.as_ref().map(Option::as_ref).transpose() {
            Some(ended) => self.end_campaign(ended)?,
            None => self.abandon((), "another leads").map_err(recording_error)?,
        }
        ended
    }

    /// Every check must fail once the resignation has started; the history checker verifies that.
    async fn resign(&self, leadership: Leadership) -> election_core::Result<()> {
        let handle = self.recorded(leadership.handle());
        // If this future is dropped the resignation still happens, so `abandon` has nothing to record.
        *self.state() = State::Idle;
        self.record(handle.event(Op::Resign, Phase::Invoke))?;
        let mut resign = pin!(self.elector.resign(leadership));
        let early = resign.as_mut().now_or_never();
        self.record(handle.event(Op::Resign, Phase::Info))?;
        let _ = handle.check().map_err(recording_error)?;
        let resigned = match early {
            Some(resigned) => Some(resigned),
            None => timeout(self.resign_within, resign).await.ok(),
        };
        let Some(resigned) = resigned else {
            return self
                .record(Event { reason: Some("hangs".into()), ..handle.event(Op::Resign, Phase::Info) });
        };
        self.record(match &resigned {
            Ok(()) => handle.event(Op::Resign, Phase::Ok),
            Err(error) => failed(error, handle.event(Op::Resign, Phase::Fail)),
        })?;
        resigned
    }

    fn observe(&self) -> LeaderEvents {
        self.elector.observe()
    }
}

impl fmt::Debug for RecordingElector<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordingElector").field("elector", &self.elector).finish_non_exhaustive()
    }
}
