//! [`Usage`]: the wake-ups, CPU time and memory of a process and its children.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::{Context, Result};

use super::children;

/// What a process and its children, such as `elect run` and its watchdog, have used so far.
#[derive(Clone, Debug)]
pub struct Usage {
    /// By the thread's id, because the counters of a thread go when it ends.
    threads: BTreeMap<String, Spent>,
    /// Resident bytes that no file backs: heap and stacks, but not the program's code.
    pub resident: u64,
}

/// The counters of one or more threads.
#[derive(Clone, Copy, Debug, Default)]
pub struct Spent {
    /// How often they went to sleep. A busy machine does not add to it, as it does to other context switches.
    pub wakeups: u64,
    /// The time on a processor.
    pub processor: Duration,
}

impl Usage {
    /// Reads it from `/proc`.
    ///
    /// # Errors
    /// If the process has ended.
    pub fn of(pid: u32) -> Result<Self> {
        let mut usage = Self { threads: BTreeMap::new(), resident: 0 };
        for pid in children(pid).into_iter().chain([pid]) {
            let kib = status(format!("/proc/{pid}").as_ref(), "RssAnon:");
            usage.resident += kib.with_context(|| format!("process {pid} has ended"))? * 1024;
            for thread in fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
                let id = thread.file_name().to_string_lossy().into_owned();
                usage.threads.extend(of_thread(&thread.path()).map(|spent| (id, spent)));
            }
        }
        Ok(usage)
    }

    /// What its threads have spent since `earlier`.
    pub fn since(&self, earlier: &Self) -> Spent {
        let mut sum = Spent::default();
        for (id, now) in &self.threads {
            let before = earlier.threads.get(id).copied().unwrap_or_default();
            sum.wakeups += now.wakeups.saturating_sub(before.wakeups);
            sum.processor += now.processor.saturating_sub(before.processor);
        }
        sum
    }
}

/// `None` if it has just ended.
fn of_thread(folder: &Path) -> Option<Spent> {
    let nanos = fs::read_to_string(folder.join("schedstat")).ok()?.split(' ').next()?.parse().ok()?;
    let wakeups = status(folder, "voluntary_ctxt_switches:")?;
    Some(Spent { wakeups, processor: Duration::from_nanos(nanos) })
}

fn status(folder: &Path, field: &str) -> Option<u64> {
    let status = fs::read_to_string(folder.join("status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix(field))?.split_whitespace().next()?.parse().ok()
}
