//! [`Drain`]: the time for which `elect cron` keeps a stop signal from COMMAND, so that it can finish its tick.
//!
//! The sender may have signalled COMMAND too: `timeout` signals the process group, and systemd the cgroup. Exit code 0 may
//! then mean half done. `elect cron` cannot tell that from a signal to itself, and the watchdog has left the group. So an
//! idle process, `elect _witness`, stays beside COMMAND. Having one thread, it also knows of such a signal by the time that
//! COMMAND has ended, whereas a thread of `elect cron` may still be in the handler.

use std::{
    future::pending,
    io::{self, Write},
    iter,
    os::{
        fd::OwnedFd,
        unix::{net, process::CommandExt},
    },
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
    children::Children,
    ended::Ended,
    exec::own_program,
    signals::{Received, Signals},
    watchdog::until,
};
use crate::{exit, options::Global};

/// Without an answer, a signal to `elect cron` is taken to have reached COMMAND.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// For one run of COMMAND.
pub(super) struct Drain {
    /// Zero once no signal is to be held back any more.
    time: Duration,
    witness: Option<UnixStream>,
    /// Until when a SIGTERM is held back.
    held_until: Option<Instant>,
}

impl Drain {
    /// Starts the witness, unless `time` is `None`. It ends when this is dropped, and is reaped like any child.
    ///
    /// A [detached](super::watchdog::Detached) COMMAND is not in this process's group, so neither is its witness.
    pub(super) fn new(
        time: Option<Duration>,
        is_detached: bool,
        children: &Children,
        global: &Global,
    ) -> Self {
        let start = || {
            let (ours, theirs) = net::UnixStream::pair()?;
            let theirs = OwnedFd::from(theirs);
            let mut witness = own_program("_witness", global);
            if is_detached {
                witness.process_group(0);
            }
            children
                .start_bystander(witness.stdin(theirs.try_clone()?).stdout(theirs).stderr(Stdio::null()))?;
            ours.set_nonblocking(true)?;
            UnixStream::from_std(ours)
        };
        let witness = time.is_some().then(start).transpose();
        let witness = witness.unwrap_or_else(|error| {
            tracing::warn!(%error, "this run has no drain time: check `ulimit -u` and the pids limit");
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

    /// Waits until the signal must be passed on. Cancel safe.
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

    /// Tells the witness that later signals do not count. It does not wait.
    pub(super) async fn command_ended(&mut self) {
        if let Some(witness) = &mut self.witness {
            let _ = witness.shutdown().await;
        }
    }

    /// Corrects which signal has reached COMMAND, by what the witness has seen.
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
                        "the signal went to the command too, so its tick has not finished: signal only elect, as \
                         KillMode=mixed and `timeout --foreground` do"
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
    /// Only for `ps`.
    _parent: u32,
}

impl Witness {
    /// At the end of its input it writes, in JSON, the signal that has told it to stop, if any.
    pub(crate) async fn execute(self) -> Result<u8> {
        let mut signals = Signals::catch()?;
        io::copy(&mut io::stdin(), &mut io::sink())?;
        let signal = iter::from_fn(|| signals.try_next()).find(|signal| signal.is_final());
        serde_json::to_writer(io::stdout(), &signal)?;
        io::stdout().flush()?;
        Ok(exit::SUCCESS)
    }
}
