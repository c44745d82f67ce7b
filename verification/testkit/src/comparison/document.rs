//! Writes the tables of `docs/faults.md`.
//!
//! Each table is placed between the markers `<!-- faults:begin KIND LIBRARY… -->` and `<!-- faults:end -->`.
//! See [`content`] for the values of `KIND`. A marker that names no library selects all libraries.

use std::collections::BTreeSet;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::ValueEnum;

use super::{
    Library, ROWS, Row,
    table::{Table, nobody_led},
};

const BEGIN: &str = "<!-- faults:begin ";
const END: &str = "<!-- faults:end -->";

/// Returns `document` with the trials of `table`.
pub(super) fn with_tables(document: &str, table: &Table) -> Result<String> {
    ensure!(document.contains(BEGIN), "the document has no marker {BEGIN:?}");
    let mut parts = document.split(BEGIN);
    let mut updated = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (marker, rest) = part.split_once(" -->").context("a marker is not closed")?;
        let (_, after) = rest.split_once(END).with_context(|| format!("no {END} follows {marker:?}"))?;
        let content = content(marker, table).with_context(|| format!("the table {marker:?}"))?;
        updated += &format!("{BEGIN}{marker} -->\n\n{content}\n{END}{after}");
    }
    Ok(updated)
}

fn content(marker: &str, table: &Table) -> Result<String> {
    let mut words = marker.split_whitespace();
    let kind = words.next().unwrap_or_default();
    let libraries = words.map(|name| Library::from_str(name, false).map_err(|error| anyhow!(error)));
    let libraries: Vec<Library> = libraries.collect::<Result<_>>()?;
    let libraries = if libraries.is_empty() { Library::value_variants().to_vec() } else { libraries };
    let mut origins = Vec::new();
    for &library in &libraries {
        for row in ROWS.iter().filter(|row| row.applies_to(library)) {
            let (trials, name) = (table.trials(library, row), library.name());
            // Its cell would have a dash, which says that the fault does not apply.
            ensure!(!trials.is_empty(), "no trial of {} on {name}: add one with --results", row.fault);
            origins.extend(trials.into_iter().map(|trial| (row, trial.origin.as_str())));
        }
    }
    let summary = |counts: fn(&Row) -> bool| {
        let counted = origins.iter().filter(|(row, _)| counts(row)).map(|(_, origin)| *origin);
        let origins = Vec::from_iter(counted.collect::<BTreeSet<_>>()).join(" and ");
        format!(
            "{}\nCells show the trials with two leaders, and the longest overlap. \
             Not every fault applies to every library.\nMeasured {origins}.\n",
            table.summary(&libraries, counts)
        )
    };
    Ok(match kind {
        "failures" => summary(Row::is_failure),
        "deletions" => summary(Row::is_deletion),
        "overlaps" => table.overlaps(&libraries),
        "no-leader" => table.markdown(&libraries, nobody_led),
        "setups" => table.setups(&libraries),
        _ => bail!("its kind is {kind:?}: give failures, deletions, overlaps, no-leader or setups"),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{
        super::{DOCUMENT, Trial},
        *,
    };

    /// One trial of each fault on each library.
    fn complete() -> Table {
        let trials = Library::value_variants().iter().flat_map(|&library| {
            let trial = move |row: &Row| Trial {
                library: library.name(),
                fault: row.fault.to_owned(),
                two_led: None,
                nobody_led: 1.5,
                origin: "on a day at a commit".to_owned(),
                settings: "a TTL".to_owned(),
                versions: "a version".to_owned(),
            };
            ROWS.iter().filter(move |row| row.applies_to(library)).map(trial)
        });
        Table(trials.collect())
    }

    #[test]
    fn the_document_has_every_library_and_the_setup_of_the_others() {
        let document = with_tables(&fs::read_to_string(DOCUMENT).unwrap(), &complete()).unwrap();
        for library in Library::value_variants() {
            let title = library.title();
            assert!(document.contains(&format!("| {title} |")), "{title}");
            assert!(library.is_ours() || document.contains(&format!("| {title} | a TTL |")), "{title}");
        }
        assert!(document.contains("| Leader killed | none |"), "{document}");
        assert_eq!(with_tables(&document, &complete()).unwrap(), document);
    }

    #[test]
    fn the_summary_has_a_count_for_each_backend() {
        let mut table = complete();
        for trial in table.0.iter_mut().filter(|trial| trial.library == "ours-raft") {
            trial.two_led = Some(0.5);
        }
        for trial in table.0.iter_mut().filter(|trial| trial.fault == "delete-leader") {
            trial.origin = "later".to_owned();
        }
        let overlaps = content("overlaps", &table).unwrap();
        assert!(overlaps.contains("| Leader killed | Raft: ours: **1 of 1**, 0.5 s |"), "{overlaps}");
        let summary = content("failures", &table).unwrap();
        for row in [
            "| PostgreSQL | 0 of 7 | sqlx's `PgAdvisoryLock`: 0 of 6 |",
            "| etcd | 0 of 7 |",
            "| ZooKeeper | 0 of 7 |",
            "| Raft | **6 of 6**, 0.5 s | hashicorp/raft: 0 of 5 |",
            "| Paxos | 0 of 6 |",
            "| Kubernetes | 0 of 4 |",
            "| Redis | 0 of 5 | `SET NX PX`: 0 of 5 |",
            "| S3 | 0 of 5 | none measured |",
            "Measured on a day at a commit.",
        ] {
            assert!(summary.contains(row), "no {row} in {summary}");
        }
    }

    #[test]
    fn only_a_table_with_all_its_trials_is_replaced() {
        let document = format!("before\n{BEGIN}no-leader ours-postgres -->\nstale\n{END}\nafter\n");
        let mut table = complete();
        let new = with_tables(&document, &table).unwrap();
        assert!(new.starts_with("before\n") && new.ends_with("\nafter\n") && !new.contains("stale"), "{new}");
        assert!(new.contains("still running | 1.5 s |") && !new.contains("Consensus leader"), "{new}");
        table.0.retain(|trial| trial.fault != "failover");
        let refusal = format!("{:#}", with_tables(&document, &table).unwrap_err());
        assert!(refusal.contains("no trial of failover on ours-postgres"), "{refusal}");
    }
}
