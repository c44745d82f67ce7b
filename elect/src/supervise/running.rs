//! The supervisor's work while COMMAND runs: forwarding signals, and updating the watchdog's deadline.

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
    signals::{Received, Signals},
    watchdog::{Order, Orders, until},
};

/// Time limits for a run of COMMAND.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Limits {
    /// COMMAND is asked to exit this long after it started.
    pub(crate) timeout: Option<Duration>,
    /// COMMAND is asked to exit this long after SIGTERM or a request to step down. `None` if it has no tick
    /// to finish.
    pub(crate) drain: Option<Duration>,
    /// How long COMMAND may take to exit once it has been asked to.
    pub(crate) stop_timeout: Duration,
}

/// Something that the supervisor has to act on.
pub(super) enum Event {
    /// This process received a signal.
    Signal(Received),
    /// COMMAND has exited. Its descendants may still be running.
    CommandEnded,
    /// The drain time is over, so the signal that was held back must now be forwarded.
    DrainOver,
    /// COMMAND should be asked to exit.
    Asked(Reason),
    /// The leadership has a later deadline.
    Renewed,
    /// The leadership has ended because the coordination service was replaced, as in a database failover. The
    /// new service waits before it elects a successor, so COMMAND still gets its grace time.
    ServiceReplaced,
    /// The run is over: the watchdog has ended, with this status.
    WatchdogEnded(WaitStatus),
    /// The run is over, without a grace time: the successor may already lead, or the watchdog hangs.
    OutOfTime,
}

/// The lifecycle stage of COMMAND.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Running,
    AskedToEnd,
    Ended,
}

/// One run of COMMAND.
pub(super) struct Running<'a> {
    /// A handle that stays valid during a shutdown or step-down, because COMMAND may run until the leadership
    /// ends.
    claim: &'a LeadershipHandle,
    orders: &'a Orders,
    grace: Grace,
    stage: Stage,
    is_replaced: bool,
    /// The leadership's latest deadline.
    valid_until: Instant,
    /// The deadline that was last sent to the watchdog.
    pub(super) deadline: Instant,
    /// Once COMMAND has been asked to exit, renewals cannot extend its deadline beyond this instant.
    pub(super) last_deadline: Option<Instant>,
    pub(super) drain: Drain,
    pub(super) ended: Ended,
}

impl<'a> Running<'a> {
    pub(super) fn new(claim: &'a LeadershipHandle, orders: &'a Orders, grace: Grace, drain: Drain) -> Self {
        // If the leadership has just ended, use a deadline that has already passed, so the watchdog starts
        // nothing.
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

    /// Waits for the next event. `asked` is the future that [`reason_to_end`] returned.
    pub(super) async fn next(
        &mut self,
        signals: &mut Signals,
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
            // Poll signals first. Otherwise a signal that made COMMAND exit could appear to have arrived
            // after the exit.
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

    /// Records a signal, and forwards it unless the drain holds it back.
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

    /// Sends SIGTERM, and gives COMMAND `time` to exit.
    pub(super) fn ask_to_end(&mut self, reason: Reason, time: Duration) {
        self.stage = Stage::AskedToEnd;
        self.ended.asked = Some(reason);
        self.last_deadline = Some(self.grace.deadline_after(Instant::now() + time));
        // Skip SIGTERM if COMMAND already got a stop signal, because many programs abort on a second signal.
        if self.drain.end() || !self.ended.signal.is_some_and(Received::is_final) {
            self.orders.send(&Order::PassOn(Received::TERM));
        }
    }

    /// Brings the deadline forward, so that the watchdog sends SIGTERM now, and SIGKILL after the grace time.
    pub(super) fn begin_grace(&mut self) {
        self.is_replaced = true;
        self.valid_until = self.valid_until.min(self.grace.deadline_after(Instant::now()));
    }

    /// If the deadline has changed, sends it to the watchdog and returns it.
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

/// Waits until COMMAND should be asked to exit.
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
