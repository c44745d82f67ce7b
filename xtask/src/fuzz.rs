//! `cargo xtask fuzz`: builds and runs the fuzzers of verification/fuzz.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use clap::Args;

use crate::{
    machine::{
        self,
        cargo_fuzz::{self, folder},
    },
    run::Run,
    steps::Steps,
};

/// What to fuzz.
#[derive(Debug, Args)]
pub(crate) struct FuzzArguments {
    /// Run only this fuzzer
    #[arg(value_parser = TARGETS)]
    pub(crate) target: Option<String>,
    /// The number of seconds for which each fuzzer runs
    #[arg(long, value_name = "N", default_value_t = 300, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) seconds: u32,
}

const TARGETS: [&str; 3] = ["frames", "urls", "job"];

const SOURCES: &str = "verification/fuzz";

pub(crate) fn all(steps: &mut Steps, arguments: &FuzzArguments) {
    let chosen = arguments.target.as_deref();
    let mut programs = None;
    steps.run("build", || {
        programs = Some(build(chosen)?);
        Ok(())
    });
    let Some(programs) = programs else { return };
    for target in TARGETS.into_iter().filter(|target| chosen.is_none_or(|chosen| chosen == *target)) {
        steps.run(target, || run(&programs.join(target), target, arguments.seconds));
    }
}

/// Returns the folder of the programs.
fn build(target: Option<&str>) -> Result<PathBuf> {
    let provided = machine::provide(machine::needs::FUZZ)?;
    let host = Run::new("rustc").args(["--print", "host-tuple"]).output()?;
    // Sanitizers need nightly Rust. `--dev` has debug assertions, overflow checks and many codegen units.
    let build = Run::new(cargo_fuzz::program())
        .args(["build", "--dev", "--sanitizer", "none", "--fuzz-dir", SOURCES, "--target", host.trim()])
        .args(target)
        .env("CARGO_TARGET_DIR", folder())
        .env("CARGO_INCREMENTAL", "0")
        .env("CARGO_PROFILE_DEV_OPT_LEVEL", "1")
        .env("CARGO_PROFILE_DEV_LTO", "off");
    provided.to(build).succeed()?;
    Ok(folder().join(host.trim()).join("debug"))
}

/// Not through `cargo fuzz run`, which creates folders among the sources.
fn run(program: &Path, target: &str, seconds: u32) -> Result<()> {
    let [corpus, artifacts] = ["corpus", "artifacts"].map(|name| folder().join(name).join(target));
    fs::create_dir_all(&corpus)?;
    fs::create_dir_all(&artifacts)?;
    let dictionary = format!("{SOURCES}/dictionaries/{target}.txt");
    Run::new(program)
        // Half of a checkpoint, so that a job's record has room to grow.
        .args(["-max_len=2048", "-timeout=30", "-print_final_stats=1"])
        .args([format!("-max_total_time={seconds}"), format!("-artifact_prefix={}/", artifacts.display())])
        .args(Path::new(&dictionary).is_file().then(|| format!("-dict={dictionary}")))
        .args([&corpus])
        .env("FUZZ_CORPUS", &corpus)
        .succeed()
        .with_context(|| format!("to repeat it, run `{} {}/FILE`", program.display(), artifacts.display()))
}
