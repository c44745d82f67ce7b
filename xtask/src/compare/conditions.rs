//! [`Conditions`]: when, where and on which commit the benchmarks ran.

use std::{
    collections::BTreeSet,
    fs,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    path::Path,
    time::SystemTime,
};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::{clock, run::Run};

/// The file in criterion's directory from which `--resume` reads the conditions.
const FILE: &str = "comparison.json";

/// The prefixes of the lines in which the benchmarks describe what they run on.
const SERVERS: &str = "Servers: ";
const LIBRARY: &str = "Library: ";
const DEFAULT_TTL: &str = "Default TTL: ";
const REMAINS: &str = "Remains after the run: ";

#[derive(Serialize, Deserialize)]
pub(super) struct Conditions {
    /// Whether the servers are the user's own cluster.
    pub(super) is_cluster: bool,
    started: SystemTime,
    /// Ends with `-dirty` if there were uncommitted changes. `None` outside a git repository.
    commit: Option<String>,
    /// A hash of the uncommitted changes to tracked files.
    changes: u64,
    machine: String,
    notes: BTreeSet<String>,
}

impl Conditions {
    pub(super) fn now(is_cluster: bool) -> Self {
        let commit = git(&["describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]);
        let changes = BuildHasherDefault::<DefaultHasher>::new().hash_one(git(&["diff", "HEAD"]));

        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
        let model = model.map_or(std::env::consts::ARCH, |(_, model)| model);
        let machine = format!("{cores} core{} ({model})", if cores == 1 { "" } else { "s" });
        Self { is_cluster, started: clock::wall_time(), commit, changes, machine, notes: BTreeSet::new() }
    }

    pub(super) fn load(home: &Path) -> Result<Self> {
        let json = fs::read(home.join(FILE));
        let json = json.with_context(|| format!("{} has no earlier run: omit `--resume`", home.display()))?;
        serde_json::from_slice(&json).context("cannot read the earlier run: omit `--resume`")
    }

    pub(super) fn save(&self, home: &Path) -> Result<()> {
        fs::create_dir_all(home)?;
        Ok(fs::write(home.join(FILE), serde_json::to_vec(self)?)?)
    }

    /// Fails if results that are measured now would not be comparable with this run's earlier results.
    pub(super) fn ensure_unchanged(&self) -> Result<()> {
        let now = Self::now(self.is_cluster);
        ensure!(
            now.commit == self.commit && now.machine == self.machine,
            "the run began on {}, but this is {}: start again without `--resume`",
            self.place(),
            now.place()
        );
        ensure!(
            now.changes == self.changes,
            "files have been edited since the run began: start again without `--resume`"
        );
        Ok(())
    }

    pub(super) fn ensure_publishable(&self) -> Result<()> {
        ensure!(
            self.commit.as_ref().is_some_and(|commit| !commit.ends_with("-dirty")),
            "published results must come from a commit: commit your changes, and start a new run"
        );
        Ok(())
    }

    /// Returns criterion's `sample.json` of a benchmark, unless the file is left over from an earlier run.
    pub(super) fn samples(&self, home: &Path, id: &str) -> Option<Vec<u8>> {
        let path = home.join(id).join("new/sample.json");
        let is_fresh = fs::metadata(&path).ok()?.modified().ok()? >= self.started;
        fs::read(path).ok().filter(|_| is_fresh)
    }

    pub(super) fn is_note(line: &str) -> bool {
        [SERVERS, LIBRARY, DEFAULT_TTL, REMAINS].iter().any(|prefix| line.starts_with(prefix))
    }

    /// Returns whether the note is new.
    pub(super) fn add_note(&mut self, line: &str) -> bool {
        self.notes.insert(line.to_owned())
    }

    /// Returns a few sentences, one per line.
    pub(super) fn describe(&self) -> String {
        let date = humantime::format_rfc3339(self.started).to_string();
        let mut text = format!("Measured on {} on {}.", &date[.."YYYY-MM-DD".len()], self.place());
        if !self.is_cluster {
            text += "\nAll servers and candidates shared that machine. The TTL was 4 s, unless a row says otherwise.";
        }
        for (prefix, label) in [
            (DEFAULT_TTL, "Default TTLs: "),
            (SERVERS, SERVERS),
            (LIBRARY, "Other libraries: "),
            (REMAINS, REMAINS),
        ] {
            let notes = Vec::from_iter(self.notes.iter().filter_map(|note| note.strip_prefix(prefix)));
            if !notes.is_empty() {
                text += &format!("\n{label}{}.", notes.join(", "));
            }
        }
        text
    }

    fn place(&self) -> String {
        format!("{}, at commit {}", self.machine, self.commit.as_deref().unwrap_or("unknown"))
    }
}

/// Returns the output of a git command, or `None` if it fails.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Run::new("git").args(arguments).into_quiet_command().output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_resumed_run_keeps_its_own_samples_but_not_those_of_an_earlier_run() {
        let home = tempfile::tempdir().unwrap();
        let conditions = Conditions::now(false);
        conditions.save(home.path()).unwrap();
        let second = Duration::from_secs(1);
        for (id, modified) in [("old", conditions.started - second), ("own", conditions.started + second)] {
            fs::create_dir_all(home.path().join(id).join("new")).unwrap();
            let file = fs::File::create(home.path().join(id).join("new/sample.json")).unwrap();
            file.set_modified(modified).unwrap();
        }
        let resumed = Conditions::load(home.path()).unwrap();
        let found = ["old", "own", "missing"].map(|id| resumed.samples(home.path(), id).is_some());
        assert_eq!(found, [false, true, false]);
    }

    #[test]
    fn results_of_other_code_are_neither_resumed_nor_published() {
        let conditions = Conditions { commit: Some("01234567-dirty".into()), ..Conditions::now(false) };
        assert!(conditions.ensure_unchanged().is_err());
        assert!(conditions.ensure_publishable().is_err());
        assert!(Conditions { changes: 1, ..Conditions::now(false) }.ensure_unchanged().is_err());
    }
}
