//! What the driver says: one JSON object per line, flushed at once.

use std::io::{self, Write};
use std::sync::{Arc, Mutex, PoisonError};

use serde::Serialize;

/// One event. Field names are those of the protocol; every `t` is a time.
#[derive(Debug, Serialize)]
#[serde(tag = "ev", rename_all = "lowercase")]
pub(super) enum Event<'a> {
    /// Connected; a candidate also says who it is and when.
    Ready {
        #[serde(skip_serializing_if = "Option::is_none")]
        id: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        t: Option<u64>,
    },
    /// The candidate was elected when the campaign returned.
    Leader {
        id: &'a str,
        val: &'a str,
        t: u64,
        token: u64,
    },
    /// The candidate resigned: when that was called, and when it returned.
    Resigned {
        id: &'a str,
        t0: u64,
        t: u64,
        /// Why the service has not confirmed it, if it has not. It is over all the same.
        #[serde(skip_serializing_if = "Option::is_none")]
        err: Option<String>,
    },
    /// Whether the candidate leads; `t` is read just before the check.
    Check {
        ok: bool,
        /// Of the present or last leadership; 0 if there was none.
        token: u64,
        /// How long the leadership is valid without another renewal; 0 if it is not.
        valid_for_ns: u64,
        t: u64,
    },
    /// Leadership was lost, not resigned: `SessionExpired`, `Deposed`, `Unproven` or `Closed`.
    Lost {
        id: &'a str,
        reason: String,
        token: u64,
        t: u64,
    },
    /// All observers have seen a leadership, at these times.
    Notice {
        val: &'a str,
        t: &'a [u64],
    },
    /// So many elections are held, won in that time.
    Held {
        elections: usize,
        acquire_ns: u64,
    },
    /// How often the member in this process has flushed its log to disk since it started.
    Flushes {
        count: u64,
    },
    Result(Measured<'a>),
    Error {
        err: &'a str,
    },
}

/// The numbers of a `result` event.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Measured<'a> {
    /// Of `cycle`: the cycles that were wholly inside the measured time.
    Cycles { candidates: usize, elapsed_ns: u64, cycles: usize, campaign_ns: &'a [u64], resign_ns: &'a [u64] },
    /// Of `herd`: from each resign to the next leader, and from the first resign to the last leader.
    Handovers { handover_ns: &'a [u64], total_ns: u64 },
}

/// Where events go. Cloned into every thread and task that has something to say.
#[derive(Clone)]
pub(super) struct Output(Arc<Mutex<io::Stdout>>);

impl Output {
    /// The standard output of this process.
    pub(super) fn stdout() -> Self {
        Self(Arc::new(Mutex::new(io::stdout())))
    }

    /// Says it. If nobody listens any more the process ends: there is nobody left to work for.
    pub(super) fn say(&self, event: &Event<'_>) {
        let mut line = serde_json::to_vec(event).expect("an event is numbers and strings");
        line.push(b'\n');
        let mut writer = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if writer.write_all(&line).and_then(|()| writer.flush()).is_err() {
            std::process::exit(1);
        }
    }

    /// Says that something failed.
    pub(super) fn error(&self, err: impl AsRef<str>) {
        self.say(&Event::Error { err: err.as_ref() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_those_of_the_protocol() {
        let line = |event: &Event<'_>| serde_json::to_string(event).unwrap();
        assert_eq!(line(&Event::Ready { id: None, t: None }), r#"{"ev":"ready"}"#);
        assert_eq!(line(&Event::Ready { id: Some("a"), t: Some(5) }), r#"{"ev":"ready","id":"a","t":5}"#);
        assert_eq!(
            line(&Event::Leader { id: "a", val: "x\"y", t: 1, token: 2 }),
            r#"{"ev":"leader","id":"a","val":"x\"y","t":1,"token":2}"#
        );
        assert_eq!(
            line(&Event::Check { ok: true, token: 3, valid_for_ns: 4, t: 5 }),
            r#"{"ev":"check","ok":true,"token":3,"valid_for_ns":4,"t":5}"#
        );
        let cycles =
            Measured::Cycles { candidates: 1, elapsed_ns: 9, cycles: 1, campaign_ns: &[4], resign_ns: &[3] };
        assert_eq!(
            line(&Event::Result(cycles)),
            r#"{"ev":"result","candidates":1,"elapsed_ns":9,"cycles":1,"campaign_ns":[4],"resign_ns":[3]}"#
        );
        let herd = Measured::Handovers { handover_ns: &[1, 2], total_ns: 3 };
        assert_eq!(line(&Event::Result(herd)), r#"{"ev":"result","handover_ns":[1,2],"total_ns":3}"#);
        assert_eq!(line(&Event::Error { err: "no" }), r#"{"ev":"error","err":"no"}"#);
    }
}
