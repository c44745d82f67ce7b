//! Reads the patches in `verification/mutants`, whose README describes their format.

use std::{collections::BTreeMap, fmt, fs, path::PathBuf};

use anyhow::{Context, Result, bail, ensure};

use crate::binaries::Target;

const PATCHES: &str = "verification/mutants";

/// The environment variable that names the active mutant.
pub(crate) const ACTIVE: &str = "MUTANT";

/// One patch.
#[derive(Debug)]
pub(crate) struct Mutant {
    pub(crate) name: String,
    pub(crate) description: String,
    pub(crate) detectors: Vec<Detector>,
}

/// What must catch a mutant.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Detector {
    Test {
        target: Target,
        test: String,
    },
    /// The simulation reports a violation that contains this text.
    Simulation(String),
}

impl fmt::Display for Detector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Test { target, test } => write!(f, "{} {test}", target.package),
            Self::Simulation(violation) => write!(f, "simulation: {violation}"),
        }
    }
}

/// For each mutant, the tests that catch it.
pub(crate) fn tests() -> Result<BTreeMap<String, Vec<(Target, String)>>> {
    let test = |detector| match detector {
        Detector::Test { target, test } => Some((target, test)),
        Detector::Simulation(_) => None,
    };
    Ok(select(&[])?
        .into_iter()
        .map(|it| (it.name, it.detectors.into_iter().filter_map(test).collect()))
        .collect())
}

/// All patches, in the order in which they are applied.
pub(crate) fn patches() -> Result<Vec<PathBuf>> {
    let mut files = fs::read_dir(PATCHES)?.map(|file| Ok(file?.path())).collect::<Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "patch"));
    files.sort();
    Ok(files)
}

pub(crate) fn select(names: &[String]) -> Result<Vec<Mutant>> {
    let read = |file: &PathBuf| {
        let name = file.file_stem().unwrap_or_default().to_string_lossy();
        parse(&name, &fs::read_to_string(file)?).with_context(|| file.display().to_string())
    };
    let mut mutants = patches()?.iter().map(read).collect::<Result<Vec<_>>>()?;
    if let Some(name) = names.iter().find(|name| mutants.iter().all(|mutant| !mutant.name.starts_with(*name)))
    {
        bail!("there is no mutant {name:?}: see `cargo xtask mutants --list`");
    }
    mutants.retain(|mutant| names.is_empty() || names.iter().any(|name| mutant.name.starts_with(name)));
    Ok(mutants)
}

fn parse(name: &str, patch: &str) -> Result<Mutant> {
    let (header, diff) = patch.split_once("\n--- ").context("it has no diff")?;
    // Otherwise a flaky test could appear to catch a mutant that is never active.
    ensure!(diff.contains(&format!("\"{name}\"")), "its code does not compare {ACTIVE} with {name:?}");
    let mut detectors = Vec::new();
    for line in header.lines() {
        if let Some(test) = line.strip_prefix("Test: ") {
            let words: Vec<String> = test.split_whitespace().map(str::to_owned).collect();
            let Ok([package, target, test]) = <[String; 3]>::try_from(words) else {
                bail!("{line:?} is not `Test: PACKAGE TARGET TEST`");
            };
            detectors.push(Detector::Test { target: Target { package, name: target }, test });
        } else if let Some(violation) = line.strip_prefix("Simulation: ") {
            detectors.push(Detector::Simulation(violation.to_owned()));
        }
    }
    ensure!(detectors.iter().any(|it| matches!(it, Detector::Test { .. })), "it has no line `Test: …`");
    let description = header.lines().next().unwrap_or_default().to_owned();
    Ok(Mutant { name: name.to_owned(), description, detectors })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIFF: &str = "\n--- a/x.rs\n+++ b/x.rs\n+if mutant == Ok(\"late\") {}\n";

    #[test]
    fn the_header_names_what_catches_the_mutant() -> Result<()> {
        let mutant =
            parse("late", &format!("Too late.\n\nTest: core lib a::b\nSimulation: still led\n{DIFF}"))?;
        assert_eq!(mutant.description, "Too late.");
        let detectors: Vec<String> = mutant.detectors.iter().map(Detector::to_string).collect();
        assert_eq!(detectors, ["core a::b", "simulation: still led"]);
        Ok(())
    }

    #[test]
    fn a_patch_that_could_prove_nothing_is_refused() {
        let error = |name, header| parse(name, &format!("{header}{DIFF}")).unwrap_err().to_string();
        assert!(error("late", "Too late.").contains("no line `Test"));
        assert!(error("late", "Test: a::b").contains("PACKAGE TARGET TEST"));
        assert!(error("early", "Test: core lib a::b").contains("does not compare"));
    }
}
