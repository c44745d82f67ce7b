//! `cargo xtask chaos`, `faults`, `soak` and `sim`: build a runner and hand over to it; and the simulation beside the tests.

use std::{
    env,
    ffi::OsString,
    path::PathBuf,
    process::{Child, ExitCode, Stdio},
};

use anyhow::{Context, Result, ensure};

use crate::{
    cli::RunnerArguments,
    machine::{self, Need, Provided},
    run::Run,
    steps,
};

/// In a profile of its own: a run takes a tenth of the time then, and there are many.
const SIMULATION: [&str; 4] = ["--profile", "sim", "--package", "sim"];

/// Where that profile's programs are.
const SIMULATOR: &str = "sim/election-sim";

/// With these `setpriv` runs the rest of the command line whenever the processors have nothing else to do, and no longer than we live.
const IDLY: [&str; 5] = ["--pdeathsig", "KILL", "chrt", "--idle", "0"];

/// What their `--help` says of a run that could not be carried out.
const FAILED: u8 = 4;

/// The exit code of a runner; of one that could not be built or started, too, after saying why.
pub(crate) fn code(outcome: Result<ExitCode>) -> ExitCode {
    outcome.unwrap_or_else(|error| {
        steps::tell(&error);
        ExitCode::from(FAILED)
    })
}

/// Injects faults into a cluster: `testkit`'s.
pub(crate) fn chaos(arguments: &RunnerArguments) -> Result<ExitCode> {
    build(&needed(arguments, machine::EVERYTHING)?, &["--package", "testkit", "--bins"])?;
    hand_over("debug/testkit-chaos", arguments)
}

/// Injects the same faults into elections of several libraries: `testkit`'s.
pub(crate) fn faults(arguments: &RunnerArguments) -> Result<ExitCode> {
    let needs = [machine::EVERYTHING, machine::PEERS].concat();
    build(&needed(arguments, &needs)?, &["--package", "testkit", "--bins"])?;
    hand_over("debug/testkit-faults", arguments)
}

/// Lets elections come and go: `bench`'s.
pub(crate) fn soak(arguments: &RunnerArguments) -> Result<ExitCode> {
    // As services are built: it tells what elections take of a process.
    let what = ["--release", "--package", "bench", "--bins", "--features", "etcd,zk,raft"];
    build(&needed(arguments, machine::EVERYTHING)?, &what)?;
    hand_over("release/soak", arguments)
}

/// Simulates Raft groups.
pub(crate) fn sim(arguments: &RunnerArguments) -> Result<ExitCode> {
    build(&Provided::default(), &SIMULATION)?;
    hand_over(SIMULATOR, arguments)
}

/// The seeds of the simulation that belong to the tests. They run beside them, and take nothing from them: tests wait for
/// deadlines most of the time, and are late if somebody else computes then.
#[derive(Debug)]
pub(crate) struct Seeds(Child);

impl Seeds {
    /// Builds them meanwhile, too.
    pub(crate) fn start(provided: &Provided) -> Result<Self> {
        let cargo = Run::cargo().args(["run", "--quiet"]).args(SIMULATION).args(["--", "--seeds", "400"]);
        let mut command = provided.to(cargo.under("setpriv", IDLY)).into_command();
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Ok(Self(command.spawn().context("cannot start `setpriv` of util-linux")?))
    }

    pub(crate) fn finish(self) -> Result<()> {
        let output = self.0.wait_with_output()?;
        print!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        ensure!(output.status.success(), "the simulation failed ({})", output.status);
        Ok(())
    }
}

/// What a run needs is installed; who only wants to be told something gets it without.
fn needed(arguments: &RunnerArguments, needs: &[Need]) -> Result<Provided> {
    let tells = |argument: &String| ["-h", "--help", "--list"].contains(&argument.as_str());
    let get = if arguments.arguments.iter().any(tells) { machine::accept } else { machine::provide };
    get(needs)
}

fn build(provided: &Provided, what: &[&str]) -> Result<()> {
    provided.to(Run::cargo().args(["build", "--quiet"]).args(what)).succeed()
}

fn built(program: &str) -> PathBuf {
    let target = env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| OsString::from("target"));
    PathBuf::from(target).join(program)
}

/// Their exit codes mean something, so they are passed on: `--help` tells them.
fn hand_over(program: &str, arguments: &RunnerArguments) -> Result<ExitCode> {
    let status = Run::new(built(program)).args(&arguments.arguments).into_command().status();
    let status = status.context("cannot start it")?;
    // Without a code it was killed.
    Ok(ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILED)))
}
