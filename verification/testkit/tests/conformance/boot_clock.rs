//! Checks that the library's clock counts the time for which the machine is suspended.
//!
//! A test cannot suspend the machine, but a time namespace whose boot clock is an hour ahead looks the same as an
//! hour of suspend. That needs root, so the test is not among the unit tests of `election-core`.

use std::{env, process::Command, time::Duration};

use anyhow::{Result, ensure};
use election_conformance::assert_safe;
use election_core::clock::{Instant, RawInstant};
use rustix::time::{ClockId, clock_gettime};
use testkit::need::{self, Tool};

#[test]
fn the_boot_clock_counts_time_in_suspend() -> Result<()> {
    need::require(Tool::TimeNamespaces)?;
    let mut child = Command::new("unshare");
    child.args(["--time", "--boottime", "3600", "--fork", "--"]).arg(env::current_exe()?);
    let output = child.args(["--ignored", "--exact", "boot_clock::after_an_hour_of_suspend"]).output()?;
    ensure!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    Ok(())
}

#[test]
#[ignore = "the entry point of a child process"]
fn after_an_hour_of_suspend() {
    let monotonic = clock_gettime(ClockId::Monotonic).tv_sec;
    let slept = Instant::now().as_nanos() / 1_000_000_000 - monotonic.unsigned_abs();
    assert_safe!(slept >= 3600, "the clock counted only {slept} s");
    let raw = || Duration::try_from(clock_gettime(ClockId::MonotonicRaw)).unwrap();
    let (before, timers, after) = (raw(), Duration::from_nanos(RawInstant::now().as_nanos()), raw());
    assert_safe!((before..=after).contains(&timers), "the expiry timers use a clock that can be slewed");
}
