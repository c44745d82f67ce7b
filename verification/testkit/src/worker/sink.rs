//! [`Sink`]: the resource that only the leader may write to.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use election::fencing::SqlFence;
use election_core::{ElectionName, FencingToken};
use history::checker::SinkRow;
use rusqlite::{Connection, TransactionBehavior};

/// How long a writer waits for another one. Short: a process that is paused in a transaction locks out all others.
const BUSY: Duration = Duration::from_millis(100);

/// Append-only, with no unique key that would hide a unit done twice.
const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS units (place INTEGER PRIMARY KEY AUTOINCREMENT, \
     unit INTEGER NOT NULL, token INTEGER NOT NULL, writer TEXT NOT NULL)";

/// A SQLite file shared by all candidates of a run, behind a [`SqlFence`].
#[derive(Debug)]
pub struct Sink {
    database: Connection,
}

impl Sink {
    /// Opens the file, and creates it if there is none.
    ///
    /// # Errors
    /// When SQLite cannot.
    pub fn open(path: &Path) -> Result<Self> {
        let open = || -> Result<Connection> {
            let database = Connection::open(path)?;
            // A longer timeout during setup, which other processes may be doing concurrently.
            database.busy_timeout(BUSY * 100)?;
            database.pragma_update(None, "journal_mode", "WAL")?;
            // Only a power loss could lose unsynced data, not a killed process.
            database.pragma_update(None, "synchronous", "OFF")?;
            database.execute_batch(SqlFence::CREATE_TABLE)?;
            database.execute_batch(SCHEMA)?;
            database.busy_timeout(BUSY)?;
            Ok(database)
        };
        let database = open().with_context(|| format!("cannot open the sink {}", path.display()))?;
        Ok(Self { database })
    }

    /// The next unit to do. Checks the token first, so that no older leader can write after this read.
    ///
    /// # Errors
    /// `Fenced` if a newer leader has written; else what SQLite says.
    pub fn next(&mut self, election: &ElectionName, token: FencingToken) -> election_core::Result<u64> {
        let tx = self.database.transaction_with_behavior(TransactionBehavior::Immediate).map_err(unknown)?;
        SqlFence::new(&tx).check_token(election, token)?;
        let unit = tx
            .query_row("SELECT COALESCE(MAX(unit), 0) + 1 FROM units", [], |row| row.get::<_, i64>(0))
            .map_err(unknown)?;
        tx.commit().map_err(unknown)?;
        Ok(unit.unsigned_abs())
    }

    /// Records the unit as done.
    ///
    /// # Errors
    /// `Fenced` if a newer leader has written. `ErrorKind::Unexpected` if the outcome is unknown.
    pub fn write(
        &mut self,
        election: &ElectionName,
        token: FencingToken,
        unit: u64,
        writer: &str,
    ) -> election_core::Result<()> {
        let tx = self.database.transaction_with_behavior(TransactionBehavior::Immediate).map_err(unknown)?;
        SqlFence::new(&tx).check_token(election, token)?;
        tx.execute(
            "INSERT INTO units (unit, token, writer) VALUES (?1, ?2, ?3)",
            (unit.cast_signed(), token.get().cast_signed(), writer),
        )
        .map_err(unknown)?;
        tx.commit().map_err(unknown)
    }

    /// All accepted units, in order.
    ///
    /// # Errors
    /// When SQLite cannot read it.
    pub fn rows(&self) -> Result<Vec<SinkRow>> {
        let mut select =
            self.database.prepare("SELECT place, unit, token, writer FROM units ORDER BY place")?;
        let rows = select.query_map([], |row| {
            Ok(SinkRow {
                place: row.get::<_, i64>(0)?.unsigned_abs(),
                unit: row.get::<_, i64>(1)?.unsigned_abs(),
                token: row.get::<_, i64>(2)?.unsigned_abs(),
                writer: row.get(3)?,
            })
        })?;
        Ok(rows.collect::<Result<_, _>>()?)
    }
}

fn unknown(error: rusqlite::Error) -> election_core::Error {
    use election_core::{Error, ErrorKind, Operation};
    let kind = match error.sqlite_error_code() {
        Some(rusqlite::ErrorCode::DatabaseBusy | rusqlite::ErrorCode::DatabaseLocked) => ErrorKind::Timeout,
        _ => ErrorKind::Unexpected,
    };
    Error::new(kind, Operation::Fence).with_source(error)
}

#[cfg(test)]
mod tests {
    use super::*;
    use election_core::fencing::Fenced;

    #[test]
    fn the_sink_takes_units_of_the_newest_leader_only() {
        let folder = tempfile::tempdir().unwrap();
        let mut sink = Sink::open(&folder.path().join("sink.sqlite")).unwrap();
        let election = ElectionName::new("e").unwrap();
        let (old, new) = (FencingToken::new(4), FencingToken::new(9));
        let unit = sink.next(&election, old).unwrap();
        sink.write(&election, old, unit, "a/1").unwrap();
        let late = sink.next(&election, old).unwrap();
        assert_eq!(sink.next(&election, new).unwrap(), late);
        let error = sink.write(&election, old, late, "a/1").unwrap_err();
        assert_eq!(error.downcast_ref::<Fenced>().unwrap().highest, new);
        sink.write(&election, new, late, "b/1").unwrap();
        let rows = sink.rows().unwrap();
        assert_eq!(rows.iter().map(|row| (row.unit, row.token)).collect::<Vec<_>>(), [(1, 4), (2, 9)]);
    }
}
