//! Detects and installs the servers and tools that the build and the tests need.

mod apt;
pub(crate) mod cargo_fuzz;
mod conda;
mod kubernetes;
pub(crate) mod needs;
mod peers;
mod protoc;
mod zookeeper;

pub(crate) use zookeeper::FOLDER as ZOOKEEPER_FOLDER;

use std::{collections::BTreeSet, env};

use anyhow::{Result, ensure};

use crate::run::{self, Run};
use needs::{Need, PROTOC};

/// Variables and their values.
type Environment = Vec<(&'static str, String)>;

/// Environment variables that point later commands to the installed tools.
#[derive(Debug, Default)]
pub(crate) struct Provided {
    environment: Environment,
}

impl Provided {
    /// The same command with that environment.
    pub(crate) fn to(&self, mut run: Run) -> Run {
        for (name, value) in &self.environment {
            run = run.env(name, value);
        }
        run
    }
}

/// Installs what is missing of `needs`.
pub(crate) fn provide(needs: &[Need]) -> Result<Provided> {
    let mut missing = absent(needs);
    missing.iter().for_each(|need| println!("to install: {need}"));
    if !missing.is_empty() {
        println!("installing; the output goes to {}", run::target_dir().join("setup.log").display());
    }
    // Collect the errors, so that one failed installation does not prevent the others.
    let mut errors = Vec::new();
    let packages = packages(&missing);
    if !packages.is_empty() {
        let installed = apt::install(&packages);
        missing = absent(needs);
        if missing.iter().any(|need| need.otherwise().is_none()) {
            errors.extend(installed.err().map(|error| format!("{error:#}")));
        }
    }
    let mut provided = Provided::default();
    for need in &missing {
        match need.otherwise().map(|get| get()) {
            Some(Ok(environment)) => provided.environment.extend(environment),
            Some(Err(error)) => errors.push(format!("{}: {error:#}", need.name())),
            None => errors.push(format!("still missing: {}", need.name())),
        }
    }
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    println!("nothing is missing");
    Ok(provided)
}

/// Like [`provide`], but outside CI a failed installation is only a warning.
pub(crate) fn provide_if_possible(needs: &[Need]) -> Result<Provided> {
    match provide(needs) {
        Err(error) if !is_ci() => {
            println!("{error:#}");
            accept(needs)
        }
        provided => provided,
    }
}

/// Installs nothing. A missing protoc is taken from a crate, because the build needs it.
pub(crate) fn accept(needs: &[Need]) -> Result<Provided> {
    let (protoc, missing): (Vec<_>, Vec<_>) =
        absent(needs).into_iter().partition(|need| need.name() == PROTOC.name());
    if !missing.is_empty() {
        println!("continuing without: {}", names(&missing));
    }
    let environment = if protoc.is_empty() { Environment::new() } else { protoc::vendored()? };
    Ok(Provided { environment })
}

/// True when the environment says that this is a CI run.
pub(crate) fn is_ci() -> bool {
    env::var_os("CI").is_some_and(|value| !value.is_empty() && value != "false" && value != "0")
}

fn absent(needs: &[Need]) -> Vec<Need> {
    let mut seen = BTreeSet::new();
    needs.iter().copied().filter(|need| seen.insert(need.name()) && !need.is_met()).collect()
}

fn names(needs: &[Need]) -> String {
    needs.iter().map(Need::name).collect::<Vec<_>>().join(", ")
}

fn packages(needs: &[Need]) -> Vec<&'static str> {
    let mut packages: Vec<_> = needs.iter().flat_map(Need::packages).copied().collect();
    packages.sort_unstable();
    packages.dedup();
    packages
}
