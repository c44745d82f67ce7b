//! [`Table`]: the results of all trials as Markdown.

use std::{collections::BTreeSet, fmt, fs, path::Path};

use anyhow::{Context, Result};
use clap::ValueEnum;

use super::{Library, ROWS, Row, Trial, WATCHED};

/// The trials of a file.
pub(super) struct Table(pub(super) Vec<Trial>);

impl Table {
    /// Reads a file of trials, one in each line.
    pub(super) fn read(file: &Path) -> Result<Self> {
        let text = fs::read_to_string(file).with_context(|| format!("no trial is in {}", file.display()))?;
        let trials = text.lines().map(serde_json::from_str).collect::<serde_json::Result<_>>();
        Ok(Self(trials.with_context(|| format!("{} has other lines than trials", file.display()))?))
    }

    /// The trials of one library and fault.
    pub(super) fn trials(&self, library: Library, row: &Row) -> Vec<&Trial> {
        let fits = |trial: &&Trial| trial.library == library.name() && trial.fault == row.fault;
        self.0.iter().filter(fits).collect()
    }

    /// A table with a column for each of `libraries`, and a row for each fault that they have trials of.
    pub(super) fn markdown(&self, libraries: &[Library], cell: fn(&[&Trial]) -> String) -> String {
        let titles: Vec<&str> = libraries.iter().map(|library| library.title()).collect();
        let mut text =
            format!("| fault | {} |\n| --- |{}\n", titles.join(" | "), " --- |".repeat(titles.len()));
        for row in &ROWS {
            let cells = libraries.iter().map(|library| cell(&self.trials(*library, row)));
            let cells: Vec<String> = cells.collect();
            if cells.iter().any(|cell| cell != NONE) {
                text += &format!("| {} | {} |\n", row.title, cells.join(" | "));
            }
        }
        text
    }

    /// A row for each fault, which lists the libraries that had two leaders.
    pub(super) fn overlaps(&self, libraries: &[Library]) -> String {
        let mut text = String::new();
        for row in &ROWS {
            let mut entries = Vec::new();
            for &library in libraries {
                let trials = self.trials(library, row);
                if trials.iter().any(|trial| trial.two_led.is_some()) {
                    entries.push(format!("{}: {}", library.title(), two_led(&trials)));
                }
            }
            let entries = if entries.is_empty() { "none".to_owned() } else { entries.join("<br>") };
            text += &format!("| {} | {entries} |\n", row.title);
        }
        format!("| fault | trials with two leaders, and the longest overlap |\n| --- | --- |\n{text}")
    }

    /// A row for each backend, with each library's sum over the faults that `counts` accepts.
    pub(super) fn summary(&self, libraries: &[Library], counts: fn(&Row) -> bool) -> String {
        let title = |library: Library| library.title().split_once(": ").unwrap_or_default();
        let sum = |library: Library| {
            let rows = ROWS.iter().filter(|row| counts(row));
            two_led(&rows.flat_map(|row| self.trials(library, row)).collect::<Vec<_>>())
        };
        let mut text = "| backend | this library | others |\n| --- | --- | --- |\n".to_owned();
        for &ours in libraries.iter().filter(|library| library.is_ours()) {
            let others =
                libraries.iter().filter(|other| !other.is_ours() && other.backend() == ours.backend());
            let others: Vec<String> =
                others.map(|&other| format!("{}: {}", title(other).1, sum(other))).collect();
            let others = if others.is_empty() { "none measured".to_owned() } else { others.join("<br>") };
            text += &format!("| {} | {} | {others} |\n", title(ours).0, sum(ours));
        }
        text
    }

    /// What the trials ran with. A library has several rows if that changed between the parts of a run.
    pub(super) fn setups(&self, libraries: &[Library]) -> String {
        let mut text = "| library | settings | versions |\n| --- | --- | --- |\n".to_owned();
        for library in libraries {
            let trials = self.0.iter().filter(|trial| trial.library == library.name());
            let setups: BTreeSet<_> = trials.map(|trial| (&trial.settings, &trial.versions)).collect();
            for (settings, versions) in setups {
                text += &format!("| {} | {settings} | {versions} |\n", library.title());
            }
        }
        text
    }
}

/// A cell without trials.
const NONE: &str = "–";

/// In how many trials two led, and for how long at most.
pub(super) fn two_led(trials: &[&Trial]) -> String {
    let times: Vec<f64> = trials.iter().filter_map(|trial| trial.two_led).collect();
    let longest = times.iter().copied().fold(0.0, f64::max);
    match (times.len(), trials.len()) {
        (_, 0) => NONE.to_owned(),
        (0, all) => format!("0 of {all}"),
        (some, all) if longest == 0.0 => format!("**{some} of {all}**, a single action"),
        // The overlap outlasted the observation.
        (some, all) if longest > WATCHED.as_secs_f64() => format!("**{some} of {all}**, over 10 s"),
        (some, all) => format!("**{some} of {all}**, {}", duration(longest)),
    }
}

fn duration(seconds: f64) -> String {
    if seconds < 0.1 { format!("{:.0} ms", (seconds * 1e3).max(1.0)) } else { format!("{seconds:.1} s") }
}

/// The median of the trials' longest times without a leader.
pub(super) fn nobody_led(trials: &[&Trial]) -> String {
    let mut times: Vec<f64> = trials.iter().map(|trial| trial.nobody_led).collect();
    times.sort_by(f64::total_cmp);
    match times.len() {
        0 => NONE.to_owned(),
        count => duration(times[(count - 1) / 2].midpoint(times[count / 2])),
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tried = |library: &Library| self.0.iter().any(|trial| trial.library == library.name());
        let libraries: Vec<Library> = Library::value_variants().iter().copied().filter(tried).collect();
        writeln!(f, "Trials in which two processes led at the same time, and for how long at most:\n")?;
        f.write_str(&self.markdown(&libraries, two_led))?;
        writeln!(f, "\nThe longest time in which nobody led (median of the trials):\n")?;
        write!(f, "{}\n{}", self.markdown(&libraries, nobody_led), self.setups(&libraries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_counts_the_trials_in_which_two_led() {
        let trial = |library: &str, two_led, nobody_led| Trial {
            library: library.to_owned(),
            fault: "cut-leader".to_owned(),
            two_led,
            nobody_led,
            ..Trial::default()
        };
        let trials = vec![
            trial("curator", None, 3.0),
            trial("curator", Some(0.25), 0.004),
            trial("ours-zk", None, 1.0),
        ];
        let table = Table(trials).to_string();
        assert!(table.contains("| Leader partitioned | **1 of 2**, 0.2 s | 0 of 1 |"), "{table}");
        assert!(table.contains("| 1.5 s | 1.0 s |"), "{table}");
        assert!(!table.contains("kazoo") && !table.contains("killed"), "{table}");
    }
}
