use super::*;

#[tokio::test(start_paused = true)]
async fn log_waiting_does_not_restart_the_wait() {
    let start = tokio::time::Instant::now();
    let wait = tokio::time::sleep(PERIOD * 5 / 2);
    log_waiting("e", "c", 1, wait).await;
    assert!(start.elapsed() < PERIOD * 3);
}

#[test]
fn a_lasting_failure_is_logged_once_a_minute() {
    let mut logged = BTreeMap::new();
    let at = |second| Instant::from_nanos(0) + Duration::from_secs(second);
    let due: Vec<_> = (0..200).filter(|second| is_due(&mut logged, "unreachable", at(*second))).collect();
    assert_eq!(due, [0, 60, 120, 180]);
    assert!(is_due(&mut logged, "wrong password", at(200)), "each reason has its own period");
    assert!(is_due(&mut logged, "disk full", at(300)));
    assert_eq!(logged.len(), 1, "old reasons are forgotten");
}

#[test]
fn a_wait_that_begins_again_is_logged_once_a_minute() {
    let mut logged = WaitsLogged::new();
    let at = |second| Instant::from_nanos(0) + Duration::from_secs(second);
    let due: Vec<_> = (0..200).filter(|second| logged.is_due("behind a", at(*second))).collect();
    assert_eq!(due, [0, 60, 120, 180]);
    let others = (0..1000).filter(|other| logged.is_due(other, at(200)));
    assert_eq!(others.count(), WaitsLogged::LIMIT - 1);
}
