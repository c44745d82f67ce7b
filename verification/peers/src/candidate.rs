//! [`Candidate`]: the test application, which is the same for every library.

use std::{cell::Cell, process, time::Duration};

use anyhow::Result;
use rustix::time::{ClockId, clock_gettime};
use tokio::{signal::ctrl_c, time::sleep};

pub struct Candidate {
    /// As in a Pod, a restarted process has another one.
    pub identity: String,
    acts: bool,
    /// It leads while [`now`] is less.
    until: Cell<Duration>,
}

impl Candidate {
    pub fn new(id: &str, acts: bool) -> Self {
        Self { identity: format!("{id}_{}", process::id()), acts, until: Cell::default() }
    }

    /// Runs `campaign` until SIGINT, and acts meanwhile. It does not act after that.
    pub async fn run(&self, campaign: impl Future<Output = ()>) -> Result<()> {
        let campaign = async {
            println!("waits");
            campaign.await;
        };
        tokio::select! {
            // The signal is caught before the campaign begins, and news of a loss comes before an action.
            biased;
            caught = ctrl_c() => caught?,
            () = campaign => {}
            () = self.act(), if self.acts => {}
        }
        Ok(())
    }

    /// For a library that says only whether the process leads.
    pub fn set_leading(&self, leads: bool) {
        self.lead_until(if leads { Duration::MAX } else { Duration::ZERO });
    }

    pub fn lead_until(&self, until: Duration) {
        let at = now();
        if self.until.replace(until) <= at && at < until {
            println!("leads\n{}", at.as_nanos());
        }
    }

    async fn act(&self) {
        loop {
            let at = now();
            if at < self.until.get() {
                println!("{}", at.as_nanos());
            }
            sleep(Duration::from_millis(5)).await;
        }
    }
}

/// The time of `CLOCK_MONOTONIC`.
pub fn now() -> Duration {
    let time = clock_gettime(ClockId::Monotonic);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
