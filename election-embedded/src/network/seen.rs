//! [`Seen`]: the highest position in the group's log that this process has heard of.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::channel::CallError;

/// Tokens and the ids of sessions are positions, and every later request is answered at the same position or a higher one. If it
/// is not, all disks were lost, and the group was formed anew: its tokens would be lower than earlier ones, so no answer of it is
/// accepted until they are higher, which takes a higher epoch.
#[derive(Debug, Default)]
pub(super) struct Seen {
    newest: AtomicU64,
    /// Whether the log has been told of another group.
    told: AtomicBool,
}

impl Seen {
    /// The place before a request is sent.
    pub(super) fn newest(&self) -> u64 {
        self.newest.load(Ordering::SeqCst)
    }

    /// Takes in a place that was heard of.
    pub(super) fn learn(&self, at: u64) {
        self.newest.fetch_max(at, Ordering::SeqCst);
    }

    /// Takes in the place of an answer, or refuses the answer.
    pub(super) fn answered(&self, before: u64, at: u64) -> Result<(), CallError> {
        if at < before {
            let error = CallError::ClusterRecreated { before, now: at };
            if !self.told.swap(true, Ordering::Relaxed) {
                tracing::error!("{error}");
            }
            return Err(error);
        }
        self.learn(at);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_may_overtake_each_other_and_never_go_back() {
        let seen = Seen::default();
        let (first, second) = (seen.newest(), seen.newest());
        seen.answered(second, 7).unwrap();
        seen.answered(first, 6).unwrap();
        assert_eq!(seen.newest(), 7);
        let error = seen.answered(7, 6).unwrap_err().to_string();
        assert!(error.contains("formed anew") && error.contains("(6 after 7)"), "{error}");
        // With a higher epoch.
        seen.answered(seen.newest(), 1 << 44).unwrap();
    }
}
