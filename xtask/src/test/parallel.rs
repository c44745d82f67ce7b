//! Decides which test binaries run at the same time.

use std::{iter, panic::resume_unwind, sync::Mutex, thread};

use anyhow::Result;

/// Runs each binary for which `is_alone` holds by itself. Then starts the others in order, `at_a_time` at once.
pub(super) fn run<T: Send>(
    binaries: impl Iterator<Item = T>,
    is_alone: impl Fn(&T) -> bool,
    at_a_time: usize,
    run_one: impl Fn(T) -> Result<()> + Sync,
) -> Result<()> {
    let (alone, others): (Vec<_>, Vec<_>) = binaries.partition(is_alone);
    alone.into_iter().try_for_each(&run_one)?;
    let queue = Mutex::new(others.into_iter());
    let work = || iter::from_fn(|| queue.lock().ok()?.next()).try_for_each(&run_one);
    thread::scope(|scope| {
        let workers: Vec<_> = (0..at_a_time).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

#[cfg(test)]
mod tests {
    use std::{sync::Condvar, time::Duration};

    use super::*;

    #[test]
    fn a_binary_that_runs_alone_overlaps_with_no_other() -> Result<()> {
        let (events, changed) = (Mutex::new(Vec::new()), Condvar::new());
        let run_one = |binary| {
            let mut events = events.lock().unwrap();
            events.push(binary);
            changed.notify_all();
            // Wait until both shared binaries have started. Only the one that runs alone should time out.
            let patience = Duration::from_millis(if binary == "alone" { 100 } else { 30_000 });
            let is_early = |events: &mut Vec<_>| events.iter().filter(|it| **it == "shared").count() < 2;
            changed.wait_timeout_while(events, patience, is_early).unwrap().0.push("end");
            Ok(())
        };
        run(["shared", "alone", "shared"].into_iter(), |binary| *binary == "alone", 2, run_one)?;
        assert_eq!(*events.lock().unwrap(), ["alone", "end", "shared", "shared", "end", "end"]);
        Ok(())
    }
}
