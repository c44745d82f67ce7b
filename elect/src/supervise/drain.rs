//! Draining: `elect cron` holds a stop signal back for a while, so that COMMAND can finish its tick.
//!
//! The sender may have signalled COMMAND too: `timeout` signals the process group, and systemd signals the
//! cgroup. In that case, exit code 0 may mean that the work is half done. `elect cron` cannot tell whether a
//! signal went to the whole group or only to itself, and the watchdog has left the group. So an idle
//! *witness* process, `elect _witness`, runs alongside COMMAND and reports the signals that it receives. The
//! witness has a single thread, so it has seen such a signal by the time COMMAND exits, whereas a thread of
//! `elect cron` may still be in the signal handler.

use std::{
    future::pending,
    io::{self, Write},
    iter,
    os::{fd::OwnedFd, unix::net},
    process::Stdio,
    time::Duration,
};

use anyhow::Result;
use clap::Args;
use election::clock::Instant;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    time::timeout,
};

use super::{
    ended::Ended,
    exec::own_program,
    signals::{Received, Signals},
    watchdog::until,
};
use crate::{exit, options::Global};

/// How long to wait for the witness. Without an answer, a signal to `elect cron` is assumed to have reached
/// COMMAND.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// The drain state for one run of COMMAND.
pub(super) struct Drain {
    /// The drain time. Zero once signals should no longer be held back.
    time: Duration,
    witness: Option<UnixStream>,
    /// When the SIGTERM that is being held back must be forwarded.
    held_until: Option<Instant>,
}

impl Drain {
    /// Starts the witness, unless `time` is `None`. The witness exits when the `Drain` is dropped, and is
    /// reaped like any other child.
    pub(super) fn new(time: Option<Duration>, global: &Global) -> Self {
        let start = || {
            let (ours, theirs) = net::UnixStream::pair()?;
            let theirs = OwnedFd::from(theirs);
            own_program("_witness", global)
                .stdin(theirs.try_clone()?)
                .stdout(theirs)
                .stderr(Stdio::null())
                .spawn()?;
            ours.set_nonblocking(true)?;
            UnixStream::from_std(ours)
        };
        let witness = time.is_some().then(start).transpose();
        let witness = witness.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot start a helper process, so this run ignores `--drain`: check `ulimit -u` and the PID limit");
            None
        });
        Self { time: time.filter(|_| witness.is_some()).unwrap_or_default(), witness, held_until: None }
    }

    /// Returns whether `signal` is held back. Ctrl-C or a second signal ends the drain.
    pub(super) fn holds_back(&mut self, signal: Received) -> bool {
        if !signal.is_final() {
            return false;
        }
        if signal.is_interrupt() || self.time.is_zero() || self.held_until.is_some() {
            self.end();
            return false;
        }
        tracing::info!(event = "draining", drain = ?self.time, "stopping: waiting for the command to finish its tick");
        self.held_until = Some(Instant::now() + self.time);
        true
    }

    /// Waits until the held-back signal must be forwarded. Cancel safe.
    pub(super) async fn expired(&mut self) {
        let Some(held_until) = self.held_until else { return pending().await };
        until(held_until).await;
        self.end();
    }

    /// Ends the drain. Returns whether a signal was held back.
    pub(super) fn end(&mut self) -> bool {
        self.time = Duration::ZERO;
        self.held_until.take().is_some()
    }

    /// Tells the witness to ignore any later signals. Does not wait for its answer.
    pub(super) async fn command_ended(&mut self) {
        if let Some(witness) = &mut self.witness {
            let _ = witness.shutdown().await;
        }
    }

    /// Asks the witness process whether a stop signal also reached COMMAND, and records the answer in
    /// `ended`.
    pub(super) async fn correct(mut self, ended: &mut Ended) {
        self.command_ended().await;
        let Some(mut witness) = self.witness else { return };
        let mut answer = Vec::new();
        let _ = timeout(ANSWER_WITHIN, witness.read_to_end(&mut answer)).await;
        match serde_json::from_slice::<Option<Received>>(&answer) {
            Ok(Some(signal)) => {
                ended.signal = Some(signal);
                if !signal.is_interrupt() {
                    tracing::warn!(
                        "the stop signal also reached the command, so its tick counts as interrupted: send the signal to elect only, \
                         for example with `KillMode=mixed` or `timeout --foreground`"
                    );
                }
            }
            Ok(None) if self.held_until.is_some() => ended.late_signal = ended.signal.take(),
            _ => {}
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Witness {
    /// The parent's pid. It is unused, but shows in `ps`.
    _parent: u32,
}

impl Witness {
    /// Waits for the end of standard input, then prints the stop signal that it received, if any, as JSON.
    pub(crate) async fn execute(self) -> Result<u8> {
        let mut signals = Signals::catch()?;
        io::copy(&mut io::stdin(), &mut io::sink())?;
        let signal = iter::from_fn(|| signals.try_next()).find(|signal| signal.is_final());
        serde_json::to_writer(io::stdout(), &signal)?;
        io::stdout().flush()?;
        Ok(exit::SUCCESS)
    }
}
