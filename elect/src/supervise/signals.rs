//! Catches the signals that a supervisor forwards to its command.

use std::{
    collections::HashSet,
    future::poll_fn,
    os::unix::net,
    pin::pin,
    process,
    task::{Poll, ready},
};

use anyhow::Result;
use rustix::process::{DumpableBehavior, Pid, Signal, getpgid, kill_process, set_dumpable_behavior};
use serde::{Deserialize, Serialize};
use signal_hook::{
    iterator::{backend::SignalDelivery, exfiltrator::WithRawSiginfo},
    low_level::emulate_default_handler,
};
use tokio::{io::AsyncReadExt, net::UnixStream};

use super::procfs::{mask, process_group};
use crate::stderr;

/// Signals that are forwarded to a running command, and that make a waiting supervisor exit.
const STOPPING: [Signal; 5] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::ALARM];

/// Signals that are forwarded to a running command, and that a waiting supervisor ignores.
const OTHERS: [Signal; 4] = [Signal::USR1, Signal::USR2, Signal::WINCH, Signal::POWER];

/// Signals that a terminal sends to its whole foreground process group.
const OF_TERMINALS: [Signal; 3] = [Signal::INT, Signal::QUIT, Signal::WINCH];

/// The `si_code` of a signal from the terminal, as opposed to one from `kill`.
const SI_KERNEL: i32 = 0x80;

/// Catches the forwarded signals, so that they do not terminate this process while this value exists.
pub(crate) struct Signals {
    delivery: SignalDelivery<UnixStream, WithRawSiginfo>,
    /// The numbers of all signals received so far.
    seen: HashSet<i32>,
    /// Whether SIGINT arrived while there was no command to handle it.
    is_interrupted: bool,
}

impl Signals {
    pub(crate) fn catch() -> Result<Self> {
        // Do not catch ignored signals, so that the command also inherits them as ignored. Examples are
        // SIGHUP under `nohup`, and SIGINT in a script's background job.
        let ignored = mask("SigIgn:");
        let numbers = STOPPING.into_iter().chain(OTHERS).map(Signal::as_raw);
        let caught = numbers.filter(|number| ignored & (1 << (number - 1)) == 0);
        let (reader, writer) = net::UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        let delivery =
            SignalDelivery::with_pipe(UnixStream::from_std(reader)?, writer, WithRawSiginfo, caught)?;
        Ok(Self { delivery, seen: HashSet::new(), is_interrupted: false })
    }

    /// Returns a signal that has already arrived.
    pub(crate) fn try_next(&mut self) -> Option<Received> {
        let info = self.delivery.pending().next()?;
        self.seen.insert(info.si_signo);
        let to_group = info.si_code == SI_KERNEL && OF_TERMINALS.map(Signal::as_raw).contains(&info.si_signo);
        Some(Received { number: info.si_signo, group: if to_group { process_group("self") } else { None } })
    }

    /// Waits for the next signal. Cancel safe.
    ///
    /// Every poll checks for pending signals, so a biased `select!` sees a signal before any event that it
    /// caused.
    pub(crate) async fn next(&mut self) -> Received {
        poll_fn(|context| {
            loop {
                if let Some(received) = self.try_next() {
                    return Poll::Ready(received);
                }
                if ready!(pin!(self.delivery.get_read_mut().read_u8()).poll(context)).is_err() {
                    return Poll::Pending;
                }
            }
        })
        .await
    }

    /// Waits for a signal that [asks to stop](Received::asks_to_stop), and discards other signals. Cancel
    /// safe.
    pub(crate) async fn stop_requested(&mut self) -> Received {
        loop {
            let received = self.next().await;
            self.is_interrupted |= received.is_interrupt();
            if received.asks_to_stop() {
                return received;
            }
        }
    }

    /// Returns `code`, or terminates this process with a signal. Call this as a supervisor's last step.
    ///
    /// If the command, or the wait for the leadership, was ended by a signal that this process also received,
    /// this process re-raises that signal, as `flock` does. A calling shell needs this: after Ctrl-C, it breaks
    /// out of a loop only if its child was killed by the signal.
    pub(crate) fn finish(mut self, code: u8) -> u8 {
        while let Some(received) = self.try_next() {
            self.is_interrupted |= received.is_interrupt();
        }
        let number = if self.is_interrupted { Signal::INT.as_raw() } else { i32::from(code) - 128 };
        let signal = Received { number, group: None };
        if !self.seen.contains(&number) || !signal.asks_to_stop() {
            return code;
        }
        // PID 1 cannot kill itself with a signal, so it falls through to the exit code.
        if process::id() != 1 {
            stderr::flush(stderr::BEFORE_EXIT);
            // Disable core dumps, because ours would overwrite the command's.
            let _ = set_dumpable_behavior(DumpableBehavior::NotDumpable);
            let _ = emulate_default_handler(number);
        }
        signal.exit_code()
    }
}

/// A signal that this process has caught.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Received {
    number: i32,
    /// The process group that received the signal, if a terminal sent it (as for Ctrl-C).
    group: Option<u32>,
}

impl Received {
    /// The SIGTERM that the supervisor itself sends to stop the command.
    pub(crate) const TERM: Self = Self { number: Signal::TERM.as_raw(), group: None };

    /// Returns whether this is SIGINT or SIGTERM, which always ask a program to exit. Some programs use
    /// SIGHUP, SIGQUIT and SIGALRM for other purposes.
    pub(crate) fn is_final(self) -> bool {
        [Signal::INT, Signal::TERM].map(Signal::as_raw).contains(&self.number)
    }

    pub(crate) fn asks_to_stop(self) -> bool {
        STOPPING.map(Signal::as_raw).contains(&self.number)
    }

    pub(super) fn is_interrupt(self) -> bool {
        self.number == Signal::INT.as_raw()
    }

    /// Returns the exit code that a shell reports for a process that this signal has terminated.
    pub(crate) fn exit_code(self) -> u8 {
        u8::try_from(128 + self.number).unwrap_or(u8::MAX)
    }

    /// Forwards the signal to `command`, unless the terminal has already sent it there. Many programs abort
    /// on a second Ctrl-C.
    pub(crate) fn pass_on(self, command: Option<Pid>) {
        if let Some((command, signal)) = command.zip(Signal::from_named_raw(self.number))
            && !self.group.is_some_and(|group| is_in_group(command, group))
        {
            let _ = kill_process(command, signal);
        }
    }

    /// Forwards a terminal's signal to a command that has just started, and so may have missed the signal.
    pub(crate) fn catch_up(self, command: Option<Pid>) {
        if self.group.is_some() {
            Self { group: None, ..self }.pass_on(command);
        }
    }
}

fn is_in_group(command: Pid, group: u32) -> bool {
    match process_group(command.as_raw_nonzero()) {
        Some(own) => own == group,
        // `/proc` hides the process, so fall back to `getpgid`.
        None => group == 0 || getpgid(Some(command)).is_ok_and(|own| own.as_raw_pid() == group.cast_signed()),
    }
}
