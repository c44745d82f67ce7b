//! [`RunMetadata`]: when, where and on which commit the benchmarks ran, and which of them have finished.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::{clock, run::Run};

/// The file in criterion's directory from which `--resume` reads the metadata.
const FILE: &str = "comparison.json";

/// The prefixes of the lines in which the benchmarks describe what they run on.
const SERVERS: &str = "Servers: ";
const LIBRARY: &str = "Library: ";
const DEFAULT_TTL: &str = "Default TTL: ";
const REMAINS: &str = "Remains after the run: ";

#[derive(Serialize, Deserialize)]
pub(super) struct RunMetadata {
    /// Whether the servers are the user's own cluster.
    pub(super) is_cluster: bool,
    started: SystemTime,
    /// Ends with `-dirty` if there were uncommitted changes. `None` outside a git repository.
    commit: Option<String>,
    /// A hash of the uncommitted changes to tracked files.
    changes: u64,
    machine: String,
    notes: BTreeSet<String>,
    /// The benchmarks that this run has measured, each with the modification time of its samples.
    measured: BTreeMap<String, SystemTime>,
}

impl RunMetadata {
    pub(super) fn now(is_cluster: bool) -> Self {
        let commit = git(&["describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]);
        let changes = BuildHasherDefault::<DefaultHasher>::new().hash_one(git(&["diff", "HEAD"]));

        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
        let model = model.map_or(std::env::consts::ARCH, |(_, model)| model);
        let machine = format!("{cores} core{} ({model})", if cores == 1 { "" } else { "s" });
        Self {
            is_cluster,
            started: clock::wall_time(),
            commit,
            changes,
            machine,
            notes: BTreeSet::new(),
            measured: BTreeMap::new(),
        }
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

    /// Adds to this run those benchmarks among `ids` whose samples criterion has written after `since`.
    pub(super) fn add_measured(&mut self, home: &Path, ids: &[String], since: SystemTime) {
        for id in ids {
            if let Some(modified) = modified(home, id).filter(|modified| *modified >= since) {
                self.measured.insert(id.clone(), modified);
            }
        }
    }

    /// Returns criterion's `sample.json` of a benchmark, unless an earlier run or a later `cargo bench` wrote it.
    pub(super) fn samples(&self, home: &Path, id: &str) -> Option<Vec<u8>> {
        let is_own = modified(home, id)? == *self.measured.get(id)?;
        fs::read(samples_file(home, id)).ok().filter(|_| is_own)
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

fn samples_file(home: &Path, id: &str) -> PathBuf {
    home.join(id).join("new/sample.json")
}

fn modified(home: &Path, id: &str) -> Option<SystemTime> {
    fs::metadata(samples_file(home, id)).ok()?.modified().ok()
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
    fn a_resumed_run_keeps_only_the_samples_that_it_has_measured() {
        let home = tempfile::tempdir().unwrap();
        let write = |id, seconds| {
            let path = samples_file(home.path(), id);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            fs::File::create(path).unwrap().set_modified(modified).unwrap();
        };
        let ids = ["earlier", "own", "overwritten", "later", "missing"].map(str::to_owned);
        write("earlier", 1);
        write("own", 3);
        write("overwritten", 3);
        let mut metadata = RunMetadata::now(false);
        metadata.add_measured(home.path(), &ids, SystemTime::UNIX_EPOCH + Duration::from_secs(2));
        metadata.save(home.path()).unwrap();
        write("overwritten", 4);
        write("later", 4);
        let resumed = RunMetadata::load(home.path()).unwrap();
        assert_eq!(
            Vec::from_iter(ids.iter().filter(|id| resumed.samples(home.path(), id).is_some())),
            ["own"]
        );
    }

    #[test]
    fn results_of_other_code_are_neither_resumed_nor_published() {
        let metadata = RunMetadata { commit: Some("01234567-dirty".into()), ..RunMetadata::now(false) };
        assert!(metadata.ensure_unchanged().is_err());
        assert!(metadata.ensure_publishable().is_err());
        assert!(RunMetadata { changes: 1, ..RunMetadata::now(false) }.ensure_unchanged().is_err());
    }
}
