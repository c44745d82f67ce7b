//! [`Signals`]: the signals that a supervisor passes on to its command.

use std::{fmt::Display, fs, future::pending, thread};

use anyhow::Result;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use signal_hook::iterator::{SignalsInfo, exfiltrator::WithRawSiginfo};
use tokio::sync::mpsc;

const PASSED_ON: [Signal; 6] =
    [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// The `si_code` of a signal from the terminal, as opposed to one from `kill`.
const SI_KERNEL: i32 = 0x80;

/// While this exists, these signals do not end the process.
pub(crate) struct Signals(mpsc::UnboundedReceiver<Received>);

impl Signals {
    pub(crate) fn catch() -> Result<Self> {
        // Under `nohup`, SIGHUP stays ignored, also for the command.
        let caught = PASSED_ON.into_iter().filter(|signal| *signal != Signal::HUP || !is_ignored(*signal));
        let mut signals = SignalsInfo::<WithRawSiginfo>::new(caught.map(Signal::as_raw))?;
        let (sender, receiver) = mpsc::unbounded_channel();
        thread::Builder::new().name("signals".into()).spawn(move || {
            for info in &mut signals {
                let is_key = info.si_code == SI_KERNEL && info.si_signo != Signal::HUP.as_raw();
                let group = if is_key { process_group("self") } else { None };
                let _ = sender.send(Received { number: info.si_signo, group });
            }
        })?;
        Ok(Self(receiver))
    }

    /// Cancel safe.
    pub(crate) async fn next(&mut self) -> Received {
        match self.0.recv().await {
            Some(received) => received,
            None => pending().await,
        }
    }

    /// Waits for a signal that [asks to stop](Received::asks_to_stop), and drops the others. Cancel safe.
    pub(crate) async fn stop_requested(&mut self) -> Received {
        loop {
            let received = self.next().await;
            if received.asks_to_stop() {
                return received;
            }
        }
    }
}

/// A signal that this process has caught.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Received {
    number: i32,
    /// The process group that the terminal sent it to, as it does for Ctrl-C.
    group: Option<u32>,
}

impl Received {
    pub(crate) fn asks_to_stop(self) -> bool {
        ![Signal::USR1, Signal::USR2].map(Signal::as_raw).contains(&self.number)
    }

    /// The exit code that a shell reports for a process that the signal has ended.
    pub(crate) fn exit_code(self) -> u8 {
        u8::try_from(128 + self.number).unwrap_or(u8::MAX)
    }

    /// Sends it to `command`, unless that has it from the terminal: many programs abort at a second Ctrl-C.
    pub(crate) fn pass_on(self, command: Option<Pid>) {
        if let Some((command, signal)) = command.zip(Signal::from_named_raw(self.number))
            && (self.group.is_none() || self.group != process_group(command.as_raw_nonzero()))
        {
            let _ = kill_process(command, signal);
        }
    }
}

/// Not `getpgid`, which cannot return the 0 that stands for a group outside of the pid namespace.
fn process_group(process: impl Display) -> Option<u32> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(2)?.parse().ok()
}

fn is_ignored(signal: Signal) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}
