//! [`Running`]: what the supervisor does while COMMAND runs. It passes on signals, and keeps the watchdog's deadline.

use std::{pin::Pin, time::Duration};

use election::{LeadershipHandle, Loss, clock::Instant};
use election_core::backend::until_renewed;
use rustix::process::WaitStatus;
use tokio::time::{sleep, timeout};

use super::{
    children::Children,
    drain::Drain,
    ended::{Ended, Reason},
    grace::Grace,
    signals::{Received, Source},
    watchdog::{Order, Orders, until},
};

/// When COMMAND is asked to end.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Limits {
    /// This long after its start.
    pub(crate) timeout: Option<Duration>,
    /// This long after SIGTERM or a request to step down. `None` if COMMAND has no tick to finish.
    pub(crate) drain: Option<Duration>,
    /// How long it may then take.
    pub(crate) stop_timeout: Duration,
}

/// Something that the supervisor has to act on.
pub(super) enum Event {
    /// This process has got a signal.
    Signal(Received),
    /// COMMAND has ended. Processes that it has started may still run.
    CommandEnded,
    /// A signal that was held back must now be passed on.
    DrainOver,
    /// COMMAND should end.
    Asked(Reason),
    /// The leadership has a later deadline.
    Renewed,
    /// The leadership has ended, but the service elects no successor yet, so COMMAND can have its grace time.
    ServiceReplaced,
    /// The run is over: the watchdog has ended, with this status.
    WatchdogEnded(WaitStatus),
    /// The run is over, without a grace time: the successor may already lead, or the watchdog hangs.
    OutOfTime,
}

/// How far COMMAND is.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Running,
    AskedToEnd,
    Ended,
}

/// One run of COMMAND.
pub(super) struct Running<'a> {
    /// It is not told to stop, because COMMAND may run for as long as the leadership lasts.
    claim: &'a LeadershipHandle,
    orders: &'a Orders,
    grace: Grace,
    stage: Stage,
    is_replaced: bool,
    /// The leadership's latest deadline.
    valid_until: Instant,
    /// The deadline that the watchdog has.
    pub(super) deadline: Instant,
    /// Once COMMAND has been asked to end, renewals move its deadline only up to this.
    pub(super) last_deadline: Option<Instant>,
    pub(super) drain: Drain,
    pub(super) ended: Ended,
}

impl<'a> Running<'a> {
    pub(super) fn new(claim: &'a LeadershipHandle, orders: &'a Orders, grace: Grace, drain: Drain) -> Self {
        // If the leadership has just ended, the watchdog finds its deadline passed, and starts nothing.
        let deadline = claim.valid_until().unwrap_or_else(|_| Instant::now());
        Self {
            claim,
            orders,
            grace,
            stage: Stage::Running,
            is_replaced: false,
            valid_until: deadline,
            deadline,
            last_deadline: None,
            drain,
            ended: Ended::default(),
        }
    }

    /// Waits for the next event. `asked` is [`reason_to_end`].
    pub(super) async fn next(
        &mut self,
        signals: &mut impl Source,
        children: &mut Children,
        asked: Pin<&mut impl Future<Output = Reason>>,
    ) -> Event {
        let kill_at = self.grace.before(self.deadline).kill_at();
        let of_command = async {
            tokio::select! {
                biased;
                () = self.orders.command_ended() => Event::CommandEnded,
                () = self.drain.expired() => Event::DrainOver,
                reason = asked, if self.stage == Stage::Running => Event::Asked(reason),
            }
        };
        tokio::select! {
            biased;
            // First, or one that COMMAND has handled could seem to have come after its end.
            signal = signals.next() => Event::Signal(signal),
            status = children.main_ended() => Event::WatchdogEnded(status),
            loss = self.claim.ended(), if !self.is_replaced => {
                if loss == Loss::Replaced { Event::ServiceReplaced } else { Event::OutOfTime }
            }
            () = until(kill_at) => Event::OutOfTime,
            event = of_command, if self.stage != Stage::Ended => event,
            () = until_renewed(self.claim, self.valid_until) => Event::Renewed,
        }
    }

    /// Notes a signal, and passes it on unless the drain holds it back.
    pub(super) fn signal(&mut self, signal: Received) {
        let has_ended = self.stage == Stage::Ended;
        let noted = if has_ended { &mut self.ended.late_signal } else { &mut self.ended.signal };
        if signal.asks_to_stop() && !noted.is_some_and(Received::is_final) {
            *noted = Some(signal);
        }
        if has_ended || !self.drain.holds_back(signal) {
            self.orders.send(&Order::PassOn(signal));
        }
    }

    pub(super) async fn command_ended(&mut self) {
        self.stage = Stage::Ended;
        self.drain.command_ended().await;
    }

    /// Sends SIGTERM, and gives COMMAND `time` to end.
    pub(super) fn ask_to_end(&mut self, reason: Reason, time: Duration) {
        self.stage = Stage::AskedToEnd;
        self.ended.asked = Some(reason);
        self.last_deadline = Some(self.grace.deadline_after(Instant::now() + time));
        // Many programs abort at a second signal.
        if self.drain.end() || !self.ended.signal.is_some_and(Received::is_final) {
            self.orders.send(&Order::PassOn(Received::TERM));
        }
    }

    /// Brings the deadline forward, so that the watchdog sends SIGTERM now, and SIGKILL after the grace time.
    pub(super) fn begin_grace(&mut self) {
        self.is_replaced = true;
        self.valid_until = self.valid_until.min(self.grace.deadline_after(Instant::now()));
    }

    /// Tells the watchdog if the deadline has moved, and then returns the new one.
    pub(super) fn move_deadline(&mut self) -> Option<Instant> {
        self.valid_until = self.claim.valid_until().map_or(self.valid_until, |now| now.max(self.valid_until));
        let next = self.last_deadline.map_or(self.valid_until, |last| self.valid_until.min(last));
        (next != self.deadline).then(|| {
            self.deadline = next;
            self.orders.send(&Order::Move(self.grace.before(next)));
            next
        })
    }
}

/// Waits until COMMAND should be asked to end.
pub(super) async fn reason_to_end(claim: &LeadershipHandle, limits: Limits) -> Reason {
    let step_down = async {
        let why = claim.step_down_requested().await;
        if let Some(drain) = limits.drain.filter(|drain| !drain.is_zero()) {
            tracing::info!(event = "draining", ?drain, "{why}: waiting for the command to finish its tick");
            sleep(drain).await;
        }
        Reason::StepDown(why)
    };
    timeout(limits.timeout.unwrap_or(Duration::MAX), step_down).await.unwrap_or(Reason::Timeout)
}
