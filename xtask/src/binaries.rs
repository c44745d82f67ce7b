//! Cargo's test targets, and the test binaries that are built from them.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fmt,
    path::PathBuf,
};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::run::Run;

/// A target of a package that has tests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) package: String,
    /// `lib`, the name of an integration test, or a kind and a name, such as `bench cycle`.
    pub(crate) name: String,
}

impl Target {
    pub(crate) fn new(package: &str, name: &str) -> Self {
        Self { package: package.to_owned(), name: name.to_owned() }
    }

    /// Parses cargo's JSON description of a target.
    pub(crate) fn parse(package: &str, target: &Value) -> Option<Self> {
        Some(match (target["kind"][0].as_str()?, target["name"].as_str()?) {
            (name @ "lib", _) | ("test", name) => Self::new(package, name),
            (kind, name) => Self::new(package, &format!("{kind} {name}")),
        })
    }

    /// Returns whether the target is a benchmark. Benchmarks use criterion's options and output instead of libtest's.
    pub(crate) fn is_bench(&self) -> bool {
        self.name.starts_with("bench ")
    }

    /// Returns the cargo option that selects this target. The option also selects targets of the same name in other
    /// packages.
    fn option(&self) -> String {
        match self.name.split_once(' ') {
            Some((kind, name)) => format!("--{kind}={name}"),
            None if self.name == "lib" => "--lib".to_owned(),
            None => format!("--test={}", self.name),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.package, self.name)
    }
}

/// The compiled test binary of a target.
#[derive(Debug, Clone)]
pub(crate) struct Binary {
    pub(crate) target: Target,
    pub(crate) program: PathBuf,
    /// The package's directory, which cargo uses as the binary's working directory.
    pub(crate) folder: PathBuf,
}

impl Binary {
    /// Returns the names of the tests that these arguments select.
    pub(crate) fn list<S: AsRef<OsStr>>(
        &self,
        arguments: impl IntoIterator<Item = S>,
    ) -> Result<Vec<String>> {
        let list = Run::new(&self.program).args(["--list"]).args(arguments).output()?;
        Ok(list.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
    }

    /// Returns the ignored tests, each with the reason in its `#[ignore]` attribute.
    pub(crate) fn ignored(&self) -> Result<BTreeMap<String, String>> {
        let tests = self.list(["--ignored"])?;
        if tests.is_empty() {
            return Ok(BTreeMap::new());
        }
        // libtest prints the reason only when it skips the test, so request a run of just these tests.
        let output = Run::new(&self.program).args(["--exact"]).args(&tests).output()?;
        let with_reason = |test: String| {
            let prefix = format!("test {test} ... ignored, ");
            let reason = output.lines().find_map(|line| line.strip_prefix(&prefix));
            let reason =
                reason.with_context(|| format!("{} {test}: `#[ignore]` needs a reason", self.target))?;
            Ok((test, reason.to_owned()))
        };
        tests.into_iter().map(with_reason).collect()
    }
}

/// Makes a `cargo test` command build the test binaries without running them. Use [`announced`] to parse its output.
pub(crate) fn only_build(cargo_test: Run, targets: &[Target]) -> Run {
    let options: BTreeSet<String> = targets.iter().map(Target::option).collect();
    cargo_test.args(options).args(["--no-run", "--message-format=json-render-diagnostics"])
}

pub(crate) fn find<'a>(binaries: &'a [Binary], target: &Target) -> Result<&'a Binary> {
    binaries
        .iter()
        .find(|binary| binary.target == *target)
        .with_context(|| format!("there is no test program {target}"))
}

/// Returns the test binaries listed in cargo's JSON output.
pub(crate) fn announced<'a>(lines: impl Iterator<Item = &'a str>) -> Result<Vec<Binary>> {
    let messages = lines.filter_map(|line| serde_json::from_str(line).ok());
    messages.filter_map(|message| binary(&message).transpose()).collect()
}

/// Returns the test binary that one of cargo's JSON messages describes, if any.
fn binary(message: &Value) -> Result<Option<Binary>> {
    let Some(program) = message["executable"].as_str().filter(|_| message["profile"]["test"] == true) else {
        return Ok(None);
    };
    let text = |value: &Value| value.as_str().map(str::to_owned).context("cargo has changed its messages");
    let manifest = PathBuf::from(text(&message["manifest_path"])?);
    let folder = manifest.parent().context("a manifest in no folder")?.to_owned();
    let target = Target::parse(package(&text(&message["package_id"])?), &message["target"]);
    Ok(Some(Binary { target: target.context("a target without a name")?, program: program.into(), folder }))
}

/// Extracts the package name from an ID such as `path+file:///w/testkit#0.1.0`. If the package and its directory have
/// different names, the ID has the form `…/w#election@0.1.0`.
fn package(id: &str) -> &str {
    let (folder, version) = id.split_once('#').unwrap_or((id, ""));
    version.split_once('@').map_or_else(|| folder.rsplit('/').next().unwrap_or(folder), |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_program_with_tests_is_one() -> Result<()> {
        let told = |kind: &str, test: bool| {
            binary(&serde_json::json!({
                "manifest_path": "/w/testkit/Cargo.toml",
                "package_id": "path+file:///w/testkit#0.1.0",
                "target": { "kind": [kind], "name": "chaos" },
                "profile": { "test": test },
                "executable": "/w/target/debug/deps/chaos-0123456789abcdef",
            }))
        };
        assert!(
            told("bin", false)?.is_none() && binary(&serde_json::json!({ "reason": "built" }))?.is_none()
        );
        for (kind, name) in
            [("lib", "testkit lib"), ("test", "testkit chaos"), ("bench", "testkit bench chaos")]
        {
            let binary = told(kind, true)?.context(kind.to_owned())?;
            assert_eq!((binary.target.to_string(), &binary.folder), (name.to_owned(), &"/w/testkit".into()));
            let target = if kind == "lib" { "--lib".to_owned() } else { format!("--{kind}=chaos") };
            assert_eq!(binary.target.option(), target);
        }
        assert_eq!(package("path+file:///w#election@0.1.0"), "election");
        Ok(())
    }
}
