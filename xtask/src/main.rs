//! `cargo xtask`: the development and CI tasks of this workspace.
#![forbid(unsafe_code)]

mod binaries;
mod check;
mod cli;
mod clock;
mod compare;
mod fuzz;
mod machine;
mod metadata;
mod mutant_patches;
mod mutants;
mod package;
mod picture;
mod platforms;
mod run;
mod runner;
mod steps;
mod test;

use std::{env, path::Path, process::ExitCode};

use anyhow::{Context, Result};
use clap::Parser;

use cli::{Cli, Task};
use steps::Steps;

fn main() -> ExitCode {
    match perform(Cli::parse().task) {
        Ok(code) => code,
        Err(error) => {
            steps::print_error(&error);
            ExitCode::FAILURE
        }
    }
}

fn perform(task: Task) -> Result<ExitCode> {
    // Every path in this program is relative to the root of the workspace.
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("xtask has no parent folder")?;
    env::set_current_dir(root).with_context(|| format!("cannot enter {}", root.display()))?;
    let mut steps = Steps::default();
    match task {
        Task::Setup => {
            steps.run("what the tests need", || machine::provide(&machine::needs::everything()).map(drop))
        }
        Task::Test(arguments) => test::all(&mut steps, &arguments)?,
        Task::Mutants(arguments) => mutants::all(&mut steps, &arguments)?,
        Task::Check { all } => check::all(&mut steps, all),
        Task::Chaos(arguments) => return Ok(runner::code(runner::chaos(&arguments))),
        Task::Faults(arguments) => return Ok(runner::code(runner::faults(&arguments))),
        Task::Soak(arguments) => return Ok(runner::code(runner::soak(&arguments))),
        Task::Compare(arguments) => compare::run(&arguments)?,
        Task::Sim(arguments) => return Ok(runner::code(runner::sim(&arguments))),
        Task::Fuzz(arguments) => fuzz::all(&mut steps, &arguments),
        Task::Package(arguments) => steps.run("package", || package::all(&arguments)),
        Task::Crates => steps.run("a dry run of publishing", package::crates),
        Task::Picture => steps.run("picture", picture::all),
        Task::Platforms(arguments) => platforms::all(&mut steps, &arguments),
        Task::Deny => steps.run("licences, bans, sources", check::deny),
    }
    steps.finish().map(|()| ExitCode::SUCCESS)
}
