//! [`Table`]: criterion's samples, with one column per backend.

use std::collections::HashMap;

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::report::figure::{Measure, plain_name, show};

/// Criterion's id without the backend, and the row's label. The first four rows make up the short run.
const ROWS: [(&str, &str); 10] = [
    ("failover", "Failover"),
    ("handover", "Handover"),
    ("throughput/1", "Throughput, 1 candidate"),
    ("throughput/64", "Throughput, 64 candidates"),
    ("failover-default-ttl", "Failover with each default TTL"),
    ("failover-server-crash", "Failover, consensus leader killed too"),
    ("failover-10ms", "Failover, 10 ms RTT on all links"),
    ("handover-10ms", "Handover, 10 ms RTT on all links"),
    ("throughput-10ms/1", "Throughput, 1 candidate, 10 ms RTT on all links"),
    ("throughput-10ms/64", "Throughput, 64 candidates, 10 ms RTT on all links"),
];

#[derive(Default)]
pub(super) struct Table {
    backends: Vec<String>,
    /// By row and backend.
    cells: HashMap<(String, String), Cell>,
}

struct Cell {
    id: String,
    median: String,
    range: String,
    samples: usize,
}

/// Criterion's `sample.json`. Each time is the total of a sample's iterations, in nanoseconds.
#[derive(Deserialize)]
struct Samples {
    iters: Vec<f64>,
    times: Vec<f64>,
}

impl Table {
    /// Adds the benchmark `group/backend`, or `group/backend/candidates`, whose times are converted to rates.
    pub(super) fn add(&mut self, id: &str, json: &[u8]) -> Result<()> {
        let Samples { iters, times } = serde_json::from_slice(json)?;
        let backend = id.split('/').nth(1).context("the name has no backend")?.to_owned();
        let candidates = id.split('/').nth(2).map(str::parse::<f64>).transpose()?;
        let nanos = times.iter().zip(iters).map(|(time, iters)| time / iters);
        let mut values: Vec<f64> =
            nanos.map(|nanos| candidates.map_or(nanos, |count| count * 1e9 / nanos)).collect();
        values.sort_by(f64::total_cmp);
        let show = |value| show(candidates.map_or(Measure::Time, |_| Measure::Rate), value);
        let samples = values.len();
        let (min, max) = (show(*values.first().context("no samples")?), show(values[samples - 1]));
        let unit = max.trim_start_matches(|c: char| c.is_ascii_digit() || ".,".contains(c));
        let range = format!("{}–{max}", min.trim_end_matches(unit));
        let median = show(values[(samples - 1) / 2].midpoint(values[samples / 2]));
        if !self.backends.contains(&backend) {
            self.backends.push(backend.clone());
        }
        self.cells.insert(
            (id.replace(&format!("/{backend}"), ""), backend),
            Cell { id: id.into(), median, range, samples },
        );
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    fn row(&self, row: &str) -> impl Iterator<Item = Option<&Cell>> {
        self.backends.iter().map(|backend| self.cells.get(&(row.to_owned(), backend.clone())))
    }

    /// Returns the table as Markdown, aligned so that it is also readable in a terminal.
    pub(super) fn markdown(&self, is_full: bool) -> String {
        let title = |backend: &String| match backend.strip_suffix("-embedded") {
            Some(backend) => format!("{}, embedded", plain_name(backend)),
            None if backend == "raft" || backend == "paxos" => format!("{}, clients", plain_name(backend)),
            None => plain_name(backend),
        };
        let mut lines = vec![(String::new(), self.backends.iter().map(title).collect())];
        lines.push(("---".to_owned(), vec!["---:".to_owned(); self.backends.len()]));
        for (row, label) in if is_full { &ROWS } else { &ROWS[..4] } {
            let Some(first) = self.row(row).flatten().next() else { continue };
            let cells = |text: fn(&Cell) -> &str| {
                self.row(row).map(|cell| cell.map_or("–", text).to_owned()).collect()
            };
            lines.push((format!("**{label}**"), cells(|cell| &cell.median)));
            lines.push((format!("range of {} samples", first.samples), cells(|cell| &cell.range)));
        }
        let first = lines.iter().map(|(label, _)| label.len()).max().unwrap_or(0);
        let width = |i: usize| lines.iter().map(|(_, cells)| cells[i].chars().count()).max().unwrap_or(0);
        let pad = |(i, cell)| format!(" {cell:>0$} |", width(i));
        lines
            .iter()
            .map(|(label, cells)| {
                format!("| {label:first$} |{}\n", String::from_iter(cells.iter().enumerate().map(pad)))
            })
            .collect()
    }

    /// Returns Markdown with criterion's plot of each row. Criterion draws a violin plot only for several backends.
    pub(super) fn plots(&self) -> String {
        let plot = |(row, label): &(&str, &str)| {
            let (id, plot) = match self.row(row).flatten().collect::<Vec<_>>()[..] {
                [] => return String::new(),
                [only] => (only.id.as_str(), "pdf"),
                _ => (*row, "violin"),
            };
            format!(
                "## {label}\n\nTime per iteration; shorter is better. [Details]({id}/report/index.html)\n\n![{label}]({id}/report/{plot}.svg)\n\n"
            )
        };
        ROWS.iter().map(plot).collect()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn samples_become_medians_and_ranges_of_times_or_rates() {
        let mut table = super::Table::default();
        for id in ["failover/zk", "throughput/raft-embedded/64", "handover-10ms/zk"] {
            table.add(id, br#"{"iters": [2, 2, 2, 2], "times": [8e9, 1e9, 4e9, 2e9]}"#).unwrap();
        }
        let expected = "\
|                               |     ZooKeeper | Raft, embedded |
| ---                           |          ---: |           ---: |
| **Failover**                  |        1.50 s |              – |
| range of 4 samples            | 500 ms–4.00 s |              – |
| **Throughput, 64 candidates** |             – |         48.0/s |
| range of 4 samples            |             – |     16.0–128/s |
";
        assert_eq!(table.markdown(false), expected);
        assert!(table.markdown(true).contains("Handover, 10 ms"));
    }
}
