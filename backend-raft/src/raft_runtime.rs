//! openraft's runtime: tokio, with a clock that counts suspended time.
//!
//! openraft measures leader leases and election timeouts with `AsyncRuntime::Instant`. Tokio's clock stops
//! while the machine is suspended, so a Raft leader that slept for an hour would wake up and consider its old
//! lease valid.

use std::cell::Cell;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::Pin;
use std::time::Duration;

use election_core::clock::Instant as CoreInstant;
use openraft_rt::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::TokioRuntime;

/// An instant on `CLOCK_BOOTTIME`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BootInstant(CoreInstant);

impl BootInstant {
    /// Returns the time from now until this instant, or zero if the instant has passed.
    fn remaining(self) -> Duration {
        self.0.saturating_duration_since(CoreInstant::now())
    }
}

impl openraft_rt::Instant for BootInstant {
    fn now() -> Self {
        Self(CoreInstant::now())
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        let nanos = self.0.as_nanos().checked_add(duration.as_nanos().try_into().ok()?)?;
        Some(Self(CoreInstant::from_nanos(nanos)))
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        let nanos = self.0.as_nanos().checked_sub(duration.as_nanos().try_into().ok()?)?;
        Some(Self(CoreInstant::from_nanos(nanos)))
    }
}

impl Add<Duration> for BootInstant {
    type Output = Self;

    fn add(self, rhs: Duration) -> Self {
        Self(self.0 + rhs)
    }
}

impl AddAssign<Duration> for BootInstant {
    fn add_assign(&mut self, rhs: Duration) {
        self.0 = self.0 + rhs;
    }
}

impl Sub<Duration> for BootInstant {
    type Output = Self;

    fn sub(self, rhs: Duration) -> Self {
        Self(self.0 - rhs)
    }
}

impl Sub<Self> for BootInstant {
    type Output = Duration;

    fn sub(self, rhs: Self) -> Duration {
        self.0.saturating_duration_since(rhs.0)
    }
}

impl SubAssign<Duration> for BootInstant {
    fn sub_assign(&mut self, rhs: Duration) {
        self.0 = self.0 - rhs;
    }
}

/// Tokio, with [`BootInstant`] as its clock.
///
/// Timers still run on tokio's clock, so after a suspend they fire late by at most their remaining duration.
/// That is safe, because the code that a timer wakes makes its decisions by comparing `BootInstant`s.
#[derive(Debug)]
pub(crate) struct BootRuntime(TokioRuntime);

impl AsyncRuntime for BootRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = BootInstant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let boxed: Pin<Box<dyn Future<Output = T::Output> + Send>> = Box::pin(future);
        TokioRuntime::spawn(crate::log_filter::quietly(boxed))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    /// A sleep of under two microseconds completes immediately. openraft sleeps for one microsecond between two
    /// notifications that the log was flushed, and tokio would round that up to a millisecond.
    ///
    /// Only the first sleep for a given deadline is skipped. openraft sleeps again if it was woken early, so
    /// skipping every sleep would make openraft spin until the clock advances. A simulated clock never
    /// advances while a task spins.
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        thread_local! {
            static SKIPPED: Cell<Option<BootInstant>> = const { Cell::new(None) };
        }
        let remaining = deadline.remaining();
        let is_short = remaining < Duration::from_micros(2);
        if remaining.is_zero() || is_short && SKIPPED.replace(Some(deadline)) != Some(deadline) {
            // Use a deadline far in the past, because tokio's timer compares deadlines with a cached time.
            let now = tokio::time::Instant::now();
            return tokio::time::sleep_until(now.checked_sub(Duration::from_hours(1)).unwrap_or(now));
        }
        TokioRuntime::sleep(remaining)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(deadline.remaining(), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_openrafts_runtime_test_suite() {
        openraft_rt::testing::Suite::<BootRuntime>::test_all();
    }
}
