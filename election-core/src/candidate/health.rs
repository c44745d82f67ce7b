//! [`Health`]: whether the application is fit to lead.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Lets the application report whether it is fit to lead.
///
/// Pass a `Health` to [`Candidate::with_health`](crate::Candidate::with_health), and update a clone of it
/// from your health check.
///
/// While the application is unfit, a waiting candidate stays out of the queue, and a leader
/// [steps down](crate::StepDown::Unfit). If all candidates are unfit, the election has no leader, and each
/// candidate logs its reason.
///
/// ```
/// # use std::time::Duration;
/// # use election_core::{Candidate, Health};
/// let health = Health::new(Duration::from_secs(30));
/// let candidate = Candidate::new("worker-1")?.with_health(health.clone());
/// health.set_unfit("the replica lags by 90 s");
/// health.set_fit(); // the candidate campaigns again in 30 s
/// # Ok::<(), election_core::Error>(())
/// ```
#[derive(Debug, Clone)]
pub struct Health {
    hold_down: Duration,
    failure: Arc<watch::Sender<Option<Failure>>>,
}

/// The most recent period in which the application was unfit.
#[derive(Debug, Clone)]
struct Failure {
    reason: String,
    recovered: Option<Instant>,
}

impl Health {
    /// Creates a `Health` that is initially fit.
    ///
    /// After being unfit, the application must stay fit for `hold_down` before its candidate rejoins the
    /// queue. This keeps a process with flapping health out of the election.
    #[must_use]
    pub fn new(hold_down: Duration) -> Self {
        Self { hold_down, failure: Arc::new(watch::Sender::new(None)) }
    }

    /// Marks the application as unfit. `reason` appears in the log.
    pub fn set_unfit(&self, reason: impl Into<String>) {
        self.failure.send_replace(Some(Failure { reason: reason.into(), recovered: None }));
    }

    /// Marks the application as fit. Repeated calls do not restart the hold-down time.
    pub fn set_fit(&self) {
        self.failure.send_if_modified(|failure| {
            let failure = failure.as_mut().filter(|failure| failure.recovered.is_none());
            failure.map(|failure| failure.recovered = Some(Instant::now())).is_some()
        });
    }

    /// Returns the reason given to `set_unfit`, or `None` if the application is fit and the hold-down time has passed.
    #[must_use]
    pub fn unfit_reason(&self) -> Option<String> {
        let failure = self.failure.borrow();
        failure.as_ref().filter(|failure| !self.left(failure).is_zero()).map(|failure| failure.reason.clone())
    }

    /// Returns the remaining hold-down time of `failure`, or `Duration::MAX` if the application is still
    /// unfit.
    fn left(&self, failure: &Failure) -> Duration {
        failure.recovered.map_or(Duration::MAX, |since| self.hold_down.saturating_sub(since.elapsed()))
    }

    /// Waits until the application is fit and the hold-down time has passed.
    pub(crate) async fn fit(&self) {
        let mut failure = self.failure.subscribe();
        loop {
            let left =
                failure.borrow_and_update().as_ref().map_or(Duration::ZERO, |failure| self.left(failure));
            if left.is_zero() {
                return;
            }
            tokio::select! {
                _ = failure.changed() => {}
                () = sleep(left) => {}
            }
        }
    }

    /// Waits until the application is unfit, and returns the reason.
    pub(crate) async fn unfit(&self) -> String {
        let mut failure = self.failure.subscribe();
        loop {
            if let Some(reason) = self.unfit_reason() {
                return reason;
            }
            // Cannot fail: `self` owns the sender.
            let _ = failure.changed().await;
        }
    }
}
