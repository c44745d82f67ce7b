//! [`LeaderTracker`]: finds the current leader while a run is in progress.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::{Event, Op, Phase};

/// Tails the histories in a directory, so that the harness can aim a fault at the leader.
#[derive(Debug)]
pub struct LeaderTracker {
    folder: PathBuf,
    /// The offset read so far in each file, always at the end of a line.
    read: HashMap<PathBuf, u64>,
    claims: HashMap<u64, Event>,
}

impl LeaderTracker {
    /// Tails the `*.jsonl` files in `folder`.
    pub fn new(folder: impl Into<PathBuf>) -> Self {
        Self { folder: folder.into(), read: HashMap::new(), claims: HashMap::new() }
    }

    /// The current leader's last successful check, with its `id`, `incarnation`, `pid` and `token`. The leadership may
    /// have ended since; the checker decides afterwards whether a fault hit a leader.
    ///
    /// # Errors
    /// If a history cannot be read.
    pub fn leader(&mut self) -> Result<Option<Event>> {
        for entry in fs::read_dir(&self.folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "jsonl") {
                self.read_new_lines(&path).with_context(|| format!("cannot read {}", path.display()))?;
            }
        }
        Ok(self.claims.values().max_by_key(|event| event.token).cloned())
    }

    fn read_new_lines(&mut self, path: &Path) -> Result<()> {
        let from = self.read.get(path).copied().unwrap_or(0);
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(from))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        // A line without a newline is still being written, or torn.
        let whole = bytes.iter().rposition(|&byte| byte == b'\n').map_or(0, |last| last + 1);
        for line in bytes[..whole].split(|&byte| byte == b'\n').filter(|line| !line.is_empty()) {
            if let Ok(event) = serde_json::from_slice(line) {
                self.apply(event);
            }
        }
        self.read.insert(path.to_owned(), from + whole as u64);
        Ok(())
    }

    fn apply(&mut self, event: Event) {
        let Some(token) = event.token.filter(|_| event.shard.is_none()) else { return };
        match (event.op, event.phase) {
            (Op::Check, Phase::Ok) => {
                self.claims.insert(token, event);
            }
            (Op::Check, Phase::Fail) | (Op::Resign | Op::Drop, Phase::Invoke) => {
                self.claims.remove(&token);
            }
            _ => {}
        }
    }
}
