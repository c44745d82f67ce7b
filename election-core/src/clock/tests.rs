use super::*;

#[cfg(target_os = "linux")]
#[test]
fn the_boot_clock_advances_and_agrees_with_the_kernel() {
    let a = Instant::now();
    let uptime: f64 =
        std::fs::read_to_string("/proc/uptime").unwrap().split(' ').next().unwrap().parse().unwrap();
    let b = Instant::now();
    assert!(a < b);
    // /proc/uptime is CLOCK_BOOTTIME in hundredths of a second.
    assert!((uptime - a.as_nanos() as f64 / 1e9).abs() < 1.0);
}

/// A test cannot suspend the machine, but a time namespace whose boot clock is an hour ahead looks the same as an
/// hour of suspend. The next test runs this one in such a namespace.
#[cfg(target_os = "linux")]
#[test]
#[ignore = "run by the_boot_clock_counts_time_in_suspend"]
fn in_a_namespace_that_has_slept_for_an_hour() {
    let monotonic = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic).tv_sec;
    let slept = Instant::now().as_nanos() / 1_000_000_000 - monotonic.unsigned_abs();
    assert!(slept >= 3600, "{slept} s");
}

#[cfg(target_os = "linux")]
#[test]
fn the_boot_clock_counts_time_in_suspend() {
    let namespace = |program: &std::path::Path, arguments: &[&str]| {
        let mut unshare = std::process::Command::new("unshare");
        unshare.args(["--time", "--boottime", "3600", "--fork", "--"]).arg(program).args(arguments).output()
    };
    let possible = namespace("true".as_ref(), &[]).is_ok_and(|output| output.status.success());
    if !possible {
        // Past libtest's capture, so that `cargo xtask test` counts it, and fails in CI.
        let skipped = b"skipped: no time namespaces (they need root and Linux 5.6)\n";
        std::io::Write::write_all(&mut std::io::stderr(), skipped).unwrap();
        return;
    }
    let test = "clock::tests::in_a_namespace_that_has_slept_for_an_hour";
    let arguments = ["--exact", test, "--ignored", "--nocapture"];
    let output = namespace(&std::env::current_exe().unwrap(), &arguments).unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("1 passed"), "{output:?}");
}

#[test]
fn the_boot_clock_keeps_pace_with_a_sleeping_thread() {
    let before = Instant::now();
    std::thread::sleep(Duration::from_millis(50));
    // Windows may end a sleep one tick early.
    assert!(Instant::now() >= before + Duration::from_millis(30));
    assert!(before - Duration::from_secs(1) < before);
}

#[test]
fn durations_are_rounded_for_display() {
    for (exact, shown) in [
        (Duration::ZERO, "0ns"),
        (Duration::from_nanos(1), "1ms"),
        (Duration::from_micros(86_500), "87ms"),
        (Duration::from_millis(357), "350ms"),
        (Duration::from_micros(999_500), "1s"),
        (Duration::from_millis(1_449), "1.4s"),
        (Duration::from_millis(9_999), "9.9s"),
        (Duration::from_millis(61_900), "61s"),
        (Duration::from_secs(3_600), "3600s"),
    ] {
        assert_eq!(format!("{:?}", rounded(exact)), shown, "{exact:?}");
    }
}

#[test]
fn arithmetic_saturates_at_both_ends() {
    assert_eq!(Instant(5) - Duration::from_secs(1), Instant(0));
    assert_eq!(Instant(5) + Duration::MAX, Instant(u64::MAX));
    assert_eq!(Instant(5).saturating_duration_since(Instant(9)), Duration::ZERO);
}
