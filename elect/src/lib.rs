//! The `elect` command, which runs any program on one machine at a time. Its reference is `docs/elect.md`.
//!
//! This library has no API: it exists so that the benchmarks can build the same binary. To use leader
//! election from Rust, depend on the `election` crate.

mod candidacy;
#[cfg(target_os = "linux")]
mod check;
mod checkpoint;
mod clock;
#[cfg(target_os = "linux")]
mod cron;
mod exit;
#[cfg(target_os = "linux")]
mod health;
#[cfg(target_os = "linux")]
mod job;
mod limits;
mod manual;
#[cfg(not(target_os = "linux"))]
mod needs_linux;
mod observe;
mod options;
mod output;
#[cfg(target_os = "linux")]
mod revoke;
#[cfg(target_os = "linux")]
mod run;
mod serve;
mod shares;
mod state;
mod status;
mod stderr;
mod stdio;
#[cfg(target_os = "linux")]
mod supervise;
mod ticks;
mod transfer;

use std::process::ExitCode;

use anyhow::Result;
use clap::{CommandFactory, Parser, Subcommand};

use crate::options::Global;

/// Runs any program on one machine at a time
#[derive(Parser)]
#[command(name = "elect", version, after_long_help = exit::HELP)]
struct Arguments {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

// Clap takes each subcommand's help from the doc comment on its argument struct.
#[derive(Subcommand)]
enum Command {
    #[cfg(target_os = "linux")]
    Run(run::Run),
    #[cfg(target_os = "linux")]
    Cron(cron::Cron),
    #[cfg(target_os = "linux")]
    Check(check::Check),
    Checkpoint(checkpoint::Checkpoint),
    Transfer(transfer::Transfer),
    #[cfg(target_os = "linux")]
    Revoke(revoke::Revoke),
    Observe(observe::Observe),
    Status(status::Status),
    Serve(serve::Serve),
    Completions(manual::Completions),
    Man(manual::Man),
    #[cfg(not(target_os = "linux"))]
    #[command(flatten)]
    NeedsLinux(needs_linux::Command),
    #[cfg(target_os = "linux")]
    #[command(hide = true, name = "_watchdog")]
    Watchdog(supervise::watchdog::Watchdog),
    #[cfg(target_os = "linux")]
    #[command(hide = true, name = "_guardian")]
    Guardian(supervise::guardian::Guardian),
    #[cfg(target_os = "linux")]
    #[command(hide = true, name = "_exec")]
    Exec(supervise::exec::Exec),
    #[cfg(target_os = "linux")]
    #[command(hide = true, name = "_health")]
    Health(health::Probe),
    #[cfg(target_os = "linux")]
    #[command(hide = true, name = "_witness")]
    Witness(supervise::drain::Witness),
}

impl Command {
    /// Runs the subcommand and returns its exit code.
    fn execute(self, global: &Global) -> Result<u8> {
        match self {
            #[cfg(target_os = "linux")]
            Self::Run(run) => with_service(run.execute(global)),
            #[cfg(target_os = "linux")]
            Self::Cron(cron) => with_service(cron.execute(global)),
            #[cfg(target_os = "linux")]
            Self::Check(check) => check.execute(global),
            Self::Checkpoint(command) if command.needs_service() => with_service(command.execute(global)),
            Self::Checkpoint(command) => block_on(command.execute(global)),
            Self::Transfer(transfer) => with_service(transfer.execute(global)),
            #[cfg(target_os = "linux")]
            Self::Revoke(revoke) => with_service(revoke.execute(global)),
            #[cfg(target_os = "linux")]
            Self::Watchdog(watchdog) => block_on(watchdog.execute(global)),
            #[cfg(target_os = "linux")]
            Self::Guardian(guardian) => block_on(guardian.execute()),
            #[cfg(target_os = "linux")]
            Self::Exec(exec) => exec.execute(global),
            #[cfg(target_os = "linux")]
            Self::Health(probe) => block_on(probe.execute()),
            #[cfg(target_os = "linux")]
            Self::Witness(witness) => block_on(witness.execute()),
            Self::Observe(observe) => with_service(observe.execute(global)),
            Self::Status(status) => with_service(status.execute(global)),
            Self::Serve(serve) => with_service(serve.execute(global)),
            Self::Completions(completions) => completions.execute(Arguments::command()),
            Self::Man(man) => man.execute(Arguments::command()),
            #[cfg(not(target_os = "linux"))]
            Self::NeedsLinux(command) => Err(command.refusal()),
        }
    }
}

/// Runs `elect` with this process's command-line arguments.
pub fn main() -> ExitCode {
    let Arguments { global, command } = match Arguments::try_parse() {
        Ok(arguments) => arguments,
        Err(error) if error.use_stderr() => {
            output::usage_error(&error);
            return exit::FAILED.into();
        }
        Err(help) => help.exit(),
    };
    output::start_log(global.json);
    // The ZooKeeper client can only use the process's default crypto provider.
    #[cfg(feature = "zk-tls-aws-lc-rs")]
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let code = command.execute(&global).unwrap_or_else(|error| {
        if error.is::<output::Unread>() {
            return exit::SUCCESS;
        }
        output::error(&error, global.json);
        exit::code_of(&error)
    });
    stderr::flush(stderr::BEFORE_EXIT);
    code.into()
}

/// Checks the resource limits, then runs a subcommand that connects to the coordination service.
fn with_service(command: impl Future<Output = Result<u8>>) -> Result<u8> {
    limits::check()?;
    block_on(command)
}

/// Runs a subcommand on the main thread. The library renews sessions on its own thread.
fn block_on(command: impl Future<Output = Result<u8>>) -> Result<u8> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let done = runtime.block_on(command);
    // Dropping the runtime would block on any DNS lookup that hangs.
    runtime.shutdown_background();
    done
}
