//! `cargo xtask platforms`: type-checks for macOS and Windows on a Linux host, or runs the Windows tests
//! under Wine.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use clap::Args;

use crate::{
    machine,
    run::{Run, target_dir},
    steps::Steps,
};

/// The options of `cargo xtask platforms`.
#[derive(Debug, Args)]
pub(crate) struct PlatformsArguments {
    /// Instead of type-checking, run the tests and the demo under Wine, on Raft, Paxos and PostgreSQL
    #[arg(long)]
    pub(crate) wine: bool,
}

const MACOS: &str = "aarch64-apple-darwin";
const WINDOWS: &str = "x86_64-pc-windows-msvc";
/// For Wine: Linux lacks the C compiler and the libraries to link `-msvc`. No code of this workspace tells them apart.
const MINGW: &str = "x86_64-pc-windows-gnu";

/// Every backend and the tests, but not the crates that inject faults or measure, which need Linux.
const ALL: &str = "--workspace --exclude testkit --exclude history --exclude sim --exclude models --exclude bench \
                   --all-targets --all-features";

/// The demo and `elect` with the backends that need no server or only PostgreSQL, and the crates of those.
const UNDER_WINE: &str = "-p election -p election-core -p election-recipes -p election-conformance -p election-embedded -p election-raft -p election-paxos \
                          -p election-postgres -p examples -p elect \
                          --no-default-features --features elect/raft,examples/paxos,examples/postgres,examples/raft";

/// Simulations in paused time. They test nothing that differs on Windows, and take half an hour under Wine.
const NOT_UNDER_WINE: [&str; 3] = ["schedule::tests::laws", "shards::tests", "yielding::tests"];

/// `pg_virtualenv` sets these variables for a server that it starts, and removes afterwards.
const DEMO_ON_POSTGRES: &str = "DATABASE_URL=\"postgres://$PGUSER:$PGPASSWORD@127.0.0.1:$PGPORT/postgres?ttl=2s\" \
                                wine \"$0\" --backend postgres";

pub(crate) fn all(steps: &mut Steps, arguments: &PlatformsArguments) {
    if arguments.wine {
        return under_wine(steps);
    }
    steps.run("type-check for macOS and Windows", || {
        let mut check = machine::provide(machine::needs::BUILD)?.to(cargo("check", &[MACOS, WINDOWS])?);
        // Nothing is linked, so no C needs to be compiled.
        let archiver = fs::canonicalize("xtask/empty-archive")?;
        for target in [MACOS, WINDOWS] {
            check = check.env(&format!("CC_{target}"), "true").env(&format!("AR_{target}"), &archiver);
        }
        check.args(ALL.split(' ')).args(["--keep-going"]).succeed()
    });
}

fn under_wine(steps: &mut Steps) {
    steps.run("Wine and a C compiler for Windows", || {
        machine::provide(machine::needs::WINE)?;
        supply_random_numbers()
    });
    if steps.any_failed() {
        return;
    }
    steps.run("the tests, and the demo on Raft and Paxos", || {
        let test = cargo("test", &[MINGW])?.args(UNDER_WINE.split(' ')).args(["--no-fail-fast", "--"]);
        let test = test.args(NOT_UNDER_WINE.map(|module| format!("--skip={module}")));
        with_wine(test).env("CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER", "wine").succeed()
    });
    steps.run("the demo on PostgreSQL", || {
        let demo = folder("test").join(MINGW).join("debug/billing.exe");
        with_wine(Run::new("pg_virtualenv")).args(["-t", "sh", "-c", DEMO_ON_POSTGRES]).args([demo]).succeed()
    });
}

/// Each command of cargo has a folder of its own, because `check` leaves out the C that `test` links.
fn folder(name: &str) -> PathBuf {
    target_dir().join("platforms").join(name)
}

/// Installs the standard library of `targets` if it is missing, and returns the command for them.
fn cargo(command: &str, targets: &[&str]) -> Result<Run> {
    for target in targets {
        // Asks rustc, because not every toolchain comes from rustup.
        let library = Run::new("rustc").args(["--print", "target-libdir", "--target", target]).output()?;
        if !Path::new(library.trim()).is_dir() {
            let added = Run::new("rustup").args(["target", "add", target]).succeed();
            added.with_context(|| format!("install Rust's standard library for {target}"))?;
        }
    }
    let cargo = Run::cargo().args([command]).env("CARGO_TARGET_DIR", folder(command));
    Ok(cargo.args(targets.iter().flat_map(|target| ["--target", target])))
}

fn with_wine(run: Run) -> Run {
    run.env("WINEPREFIX", folder("wine").join("prefix"))
        .env("WINEPATH", folder("wine"))
        .env("WINEDEBUG", "-all")
}

/// Rust's standard library needs `ProcessPrng`, which Wine 8 lacks. This DLL forwards it to an older function that
/// takes the same arguments.
fn supply_random_numbers() -> Result<()> {
    let wine = folder("wine");
    fs::create_dir_all(&wine)?;
    fs::write(wine.join("forward.def"), "EXPORTS\nProcessPrng = advapi32.SystemFunction036\n")?;
    let link =
        Run::new("x86_64-w64-mingw32-gcc").args(["-shared", "-o", "bcryptprimitives.dll", "forward.def"]);
    link.current_dir(&wine).succeed()
}
