//! `cargo xtask chaos`, `faults`, `soak` and `sim`. Each of these commands builds and runs a binary of the
//! workspace.

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::Args;

use crate::{
    machine::{
        self, Provided,
        needs::{self, Need},
    },
    run::{self, Run},
    steps,
};

/// The arguments of another program.
#[derive(Debug, Args)]
pub(crate) struct RunnerArguments {
    /// Options that are passed through to the tool
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    pub(crate) arguments: Vec<String>,
}

/// Optimised, because a seed then takes a tenth of the time.
const SIMULATION: [&str; 4] = ["--profile", "sim", "--package", "sim"];

/// Relative to the target directory.
const SIMULATOR: &str = "sim/election-sim";

/// The exit code of all these programs for a run that could not be carried out.
const FAILED: u8 = 4;

/// The program's exit code. If it could not be built or started, prints why.
pub(crate) fn code(outcome: Result<ExitCode>) -> ExitCode {
    outcome.unwrap_or_else(|error| {
        steps::print_error(&error);
        ExitCode::from(FAILED)
    })
}

pub(crate) fn chaos(arguments: &RunnerArguments) -> Result<ExitCode> {
    build(&needed(arguments, &servers(arguments))?, &["--package", "testkit", "--bins"])?;
    run_built("debug/testkit-chaos", arguments)
}

pub(crate) fn faults(arguments: &RunnerArguments) -> Result<ExitCode> {
    let needs = needs::everything();
    build(&needed(arguments, &needs)?, &["--package", "testkit", "--bins"])?;
    run_built("debug/testkit-faults", arguments)
}

pub(crate) fn soak(arguments: &RunnerArguments) -> Result<ExitCode> {
    // A release build, so that memory use is that of a real service.
    let what =
        ["--release", "--package", "bench", "--bins", "--features", "footprint,etcd,zk,postgres,kubernetes"];
    build(&needed(arguments, &servers(arguments))?, &what)?;
    run_built("release/soak", arguments)
}

pub(crate) fn sim(arguments: &RunnerArguments) -> Result<ExitCode> {
    build(&Provided::default(), &SIMULATION)?;
    run_built(SIMULATOR, arguments)
}

/// What a run on the backend that the arguments name needs.
fn servers(arguments: &RunnerArguments) -> Vec<Need> {
    let on_kubernetes = arguments.arguments.iter().any(|argument| argument.ends_with("kubernetes"));
    [needs::chaos().as_slice(), if on_kubernetes { needs::KUBERNETES } else { &[] }].concat()
}

/// Installs what a run needs, unless only help or a list is asked for.
fn needed(arguments: &RunnerArguments, needs: &[Need]) -> Result<Provided> {
    let informs = |argument: &String| ["-h", "--help", "--list"].contains(&argument.as_str());
    let get = if arguments.arguments.iter().any(informs) { machine::accept } else { machine::provide };
    get(needs)
}

fn build(provided: &Provided, what: &[&str]) -> Result<()> {
    provided.to(Run::cargo().args(["build", "--quiet"]).args(what)).succeed()
}

/// Runs a built program, and passes its exit code on.
fn run_built(program: &str, arguments: &RunnerArguments) -> Result<ExitCode> {
    let status = Run::new(run::target_dir().join(program)).args(&arguments.arguments).into_command().status();
    let status = status.context("cannot start it")?;
    // Without a code it was killed.
    Ok(ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILED)))
}
