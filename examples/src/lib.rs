//! Helpers that run the worker processes of the `billing` and `sharded_billing` demos. The other examples do
//! not use this library.

use std::fs::File;
use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;

/// Returns `count` loopback addresses whose ports were free just now, separated by commas.
pub fn free_addresses(count: usize) -> io::Result<String> {
    // All listeners are open at once, so that the ports differ.
    let listeners: Vec<_> = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect();
    let addresses = listeners.into_iter().map(|listener| Ok(listener?.local_addr()?.to_string()));
    Ok(addresses.collect::<io::Result<Vec<_>>>()?.join(","))
}

/// Returns a command that runs the current binary with the arguments `worker NAME URL BANK`. The child
/// process appends to `log`, and is killed when its handle is dropped.
pub fn worker_command(name: &str, url: &str, bank: &str, log: &Path) -> io::Result<Command> {
    let log = File::options().create(true).append(true).open(log)?;
    let mut command = Command::new(std::env::current_exe()?);
    // Each worker simulates a separate machine, so a new worker must not end a killed worker's session.
    command.env("ELECT_LOCK_DIR", "off");
    command.args(["worker", name, url, bank]).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
    Ok(command)
}

/// Returns a future that completes when this worker should stop: on a signal, or when the demo closes the
/// worker's standard input or dies.
pub fn told_to_stop() -> impl Future<Output = ()> + Send {
    let (closed, is_closed) = tokio::sync::oneshot::channel();
    // Read on a plain thread. With tokio's `stdin`, the pending read would block the runtime's shutdown.
    std::thread::spawn(move || closed.send(io::read_to_string(io::stdin())));
    async {
        tokio::select! {
            () = election::shutdown_signal() => {}
            _ = is_closed => {}
        }
    }
}
