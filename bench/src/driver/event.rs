//! The driver's output: one JSON event per line, flushed immediately.

use std::io::{self, Write};
use std::sync::{Arc, Mutex, PoisonError};

use serde::Serialize;

/// One event. The field names are part of the protocol; every `t` is a timestamp.
#[derive(Debug, Serialize)]
#[serde(tag = "ev", rename_all = "lowercase")]
pub(super) enum Event<'a> {
    /// The driver has connected. The verbs `candidate` and `shards` include their id and a timestamp.
    Ready {
        #[serde(skip_serializing_if = "Option::is_none")]
        id: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        t: Option<u64>,
    },
    /// The candidate was elected; `t` is when the campaign returned.
    Leader {
        id: &'a str,
        val: &'a str,
        t: u64,
        token: u64,
        /// The shard's number. Only the verb `shards` sets this field.
        #[serde(skip_serializing_if = "Option::is_none")]
        shard: Option<u32>,
    },
    /// The candidate resigned; the call started at `t0` and returned at `t`.
    Resigned {
        id: &'a str,
        t0: u64,
        t: u64,
        /// The error, if the service did not confirm the resignation. The leadership has ended regardless.
        #[serde(skip_serializing_if = "Option::is_none")]
        err: Option<String>,
    },
    /// Whether the candidate leads; `t` is read just before the check.
    Check {
        ok: bool,
        /// The token of the current or last leadership; 0 if there was none.
        token: u64,
        /// How long the leadership remains valid without another renewal, or 0 if the check failed.
        valid_for_ns: u64,
        t: u64,
    },
    /// The leadership ended without a `resign` command. The `reason` is `SessionExpired`, `Deposed`,
    /// `Unproven` (no renewal was confirmed in time) or `Closed`. For a shard, `Closed` means a voluntary
    /// release, and `Stalled` means that the watchdog expired.
    Lost {
        id: &'a str,
        reason: String,
        token: u64,
        t: u64,
        /// The shard's number. Only the verb `shards` sets this field.
        #[serde(skip_serializing_if = "Option::is_none")]
        shard: Option<u32>,
    },
    /// All observers have seen the leader with the value `val`. `t` holds one timestamp per observer.
    Notice {
        val: &'a str,
        t: &'a [u64],
    },
    /// The verb `idle` has won all of its elections, which took `acquire_ns`.
    Held {
        elections: usize,
        acquire_ns: u64,
    },
    /// The number of times that the Raft member in this process has flushed its log to disk.
    Flushes {
        count: u64,
    },
    Result(Measured<'a>),
    Error {
        err: &'a str,
    },
}

/// The measurements in a `result` event.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Measured<'a> {
    /// From `cycle`: the durations of the cycles that were entirely inside the measurement window.
    Cycles { candidates: usize, elapsed_ns: u64, cycles: usize, campaign_ns: &'a [u64], resign_ns: &'a [u64] },
    /// From `herd`: the latency of each handover, and the time from the first resignation until the last win.
    Handovers { handover_ns: &'a [u64], total_ns: u64 },
}

/// The event writer, shared by all threads and tasks.
#[derive(Clone)]
pub(super) struct Output(Arc<Mutex<io::Stdout>>);

impl Output {
    /// Returns a writer for this process's standard output.
    pub(super) fn stdout() -> Self {
        Self(Arc::new(Mutex::new(io::stdout())))
    }

    /// Writes the event. Exits the process if standard output is closed.
    pub(super) fn emit(&self, event: &Event<'_>) {
        let mut line = serde_json::to_vec(event).expect("an event contains only numbers and strings");
        line.push(b'\n');
        let mut writer = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if writer.write_all(&line).and_then(|()| writer.flush()).is_err() {
            std::process::exit(1);
        }
    }

    /// Emits an `error` event.
    pub(super) fn error(&self, err: impl AsRef<str>) {
        self.emit(&Event::Error { err: err.as_ref() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_serialize_as_the_protocol_specifies() {
        let line = |event: &Event<'_>| serde_json::to_string(event).unwrap();
        assert_eq!(line(&Event::Ready { id: None, t: None }), r#"{"ev":"ready"}"#);
        assert_eq!(line(&Event::Ready { id: Some("a"), t: Some(5) }), r#"{"ev":"ready","id":"a","t":5}"#);
        assert_eq!(
            line(&Event::Leader { id: "a", val: "x\"y", t: 1, token: 2, shard: None }),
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
