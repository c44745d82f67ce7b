//! Formats the results as Markdown, aligned so that it is also readable in a terminal.

use super::{
    catalogue::{self, MAIN, Role, Row, SECTIONS, SUBJECTS, Subject, Unit},
    results::{Figure, RULE, Results},
};

/// Explains the terms that the rows' definitions do not. An entry applies only if the id of a measured subject
/// contains one of its words.
const TERMS: [(&[&str], &str); 3] = [
    (&["raft", "paxos"], "\"Clients\" are candidates outside the three servers."),
    (
        &["embedded"],
        "\"Embedded\" candidates run inside the servers: in a follower for failover unless a row says otherwise, and in the consensus leader for handover and throughput.",
    ),
    (
        &["baseline"],
        "\"Plain writes\" are similar writes without an election (on Raft, bare appends to three logs), which is roughly the backend's limit.",
    ),
];

/// What follows from any run, because the backends differ less in speed than in the work of operating them.
pub(super) const ADVICE: &str =
    "Failover depends mostly on the TTL. Use the service that you already operate, or Raft if you have none.";

/// Returns the tables, and then the verdict, which stays on the screen of a terminal.
pub(super) fn all(results: &Results) -> String {
    format!("{}{}", tables(results), verdict(results))
}

/// Returns the medians of the first section on the main backends.
pub(super) fn for_readme(results: &Results) -> String {
    let rows = SECTIONS[0].1;
    let columns = columns(results, rows, true);
    let mut lines = vec![header(&columns)];
    lines.extend(
        rows.iter().map(|row| line(row.title, &columns, |it| results.get(row, it.id), Figure::show_median)),
    );
    table(&lines, 1)
}

/// Returns the explanations of [`TERMS`] that apply to the results.
pub(super) fn terms(results: &Results) -> Vec<&'static str> {
    let figures = Vec::from_iter(catalogue::rows().flat_map(|row| results.of(row)));
    let is_measured = |word: &&str| figures.iter().any(|figure| figure.subject.id.contains(word));
    TERMS.iter().filter(|(words, _)| words.iter().any(is_measured)).map(|(_, text)| *text).collect()
}

fn verdict(results: &Results) -> String {
    let line = |row: &Row| Some(format!("- {}: {}.\n", row.title, results.verdict(row)?));
    let lines = String::from_iter(catalogue::rows().filter_map(line));
    if lines.is_empty() { lines } else { format!("## Verdict\n\n{lines}\n{RULE}\n{ADVICE}\n") }
}

fn tables(results: &Results) -> String {
    let mut text = String::from(
        "## Results\n\nThe figures are medians. Higher is better for throughput, and lower for everything else.\n",
    );
    text.extend(terms(results).iter().map(|term| format!("{term}\n")));
    text += "\n";
    for (heading, rows) in SECTIONS {
        let measured = Vec::from_iter(rows.iter().filter(|row| !results.of(row).is_empty()));
        if measured.is_empty() {
            continue;
        }
        text += &format!("### {heading}\n\n");
        text.extend(measured.iter().map(|row| format!("- {}: {}.\n", row.title, row.definition)));
        text += "\n";
        // One table with all backends would be too wide.
        for columns in [true, false].map(|main| columns(results, rows, main)) {
            if !columns.is_empty() {
                text += &format!("{}\n", backends(results, rows, &columns));
            }
        }
    }
    text + &libraries(results)
}

/// Returns the main backends, or the other backends, that have a figure in `rows`.
fn columns(results: &Results, rows: &[Row], main: bool) -> Vec<&'static Subject> {
    let backends = SUBJECTS.iter().filter(|it| it.role == Role::Backend && MAIN.contains(&it.id) == main);
    backends.filter(|it| rows.iter().any(|row| results.get(row, it.id).is_some())).collect()
}

fn backends(results: &Results, rows: &[Row], columns: &[&Subject]) -> String {
    let mut lines = vec![header(columns)];
    for row in rows {
        let own = |column: &Subject| results.get(row, column.id);
        let baseline = |column: &Subject| {
            results.of(row).into_iter().find(|it| it.subject.role == Role::Baseline(column.id))
        };
        let Some(first) = columns.iter().find_map(|column| own(column)) else { continue };
        lines.push(line(row.title, columns, own, Figure::show_median));
        if matches!(row.unit, Unit::Time | Unit::Rate(_)) {
            lines.push(line(
                &format!("· range of {} samples", first.samples()),
                columns,
                own,
                Figure::show_range,
            ));
        }
        if columns.iter().any(|column| baseline(column).is_some()) {
            lines.push(line("· plain writes", columns, baseline, Figure::show_median));
        }
    }
    table(&lines, 1)
}

fn libraries(results: &Results) -> String {
    let mut lines = vec![
        ["backend", "other library", "measurement", "theirs", "ours", "ours is"].map(str::to_owned).to_vec(),
    ];
    for library in SUBJECTS {
        let Role::Library(backend) = library.role else { continue };
        for theirs in catalogue::rows().filter_map(|row| results.get(row, library.id)) {
            let Some(ours) = results.get(theirs.row, backend) else { continue };
            let names = [ours.subject.title, library.title, ours.row.title].map(str::to_owned);
            lines.push(
                [names, [theirs.show_median(), ours.show_median(), ours.verdict_against(theirs)]].concat(),
            );
        }
    }
    if lines.len() == 1 { String::new() } else { format!("### Other libraries\n\n{}\n", table(&lines, 3)) }
}

fn header(columns: &[&Subject]) -> Vec<String> {
    [""].into_iter().chain(columns.iter().map(|column| column.title)).map(str::to_owned).collect()
}

fn line<'a>(
    label: &str,
    columns: &[&Subject],
    figure: impl Fn(&Subject) -> Option<&'a Figure>,
    show: fn(&Figure) -> String,
) -> Vec<String> {
    let cells = columns.iter().map(|column| figure(column).map_or("–".to_owned(), show));
    [label.to_owned()].into_iter().chain(cells).collect()
}

/// Formats a table whose first line is the header. The first `labels` columns are aligned left, and the others
/// right.
fn table(lines: &[Vec<String>], labels: usize) -> String {
    let rule =
        Vec::from_iter((0..lines[0].len()).map(|i| if i < labels { "---" } else { "---:" }.to_owned()));
    let lines = Vec::from_iter([&lines[0], &rule].into_iter().chain(&lines[1..]));
    let cell = |(i, cell): (usize, &String)| {
        let width = lines.iter().map(|line| line[i].chars().count()).max().unwrap_or(0);
        if i < labels { format!(" {cell:width$} |") } else { format!(" {cell:>width$} |") }
    };
    lines.iter().map(|line| format!("|{}\n", String::from_iter(line.iter().enumerate().map(cell)))).collect()
}

#[cfg(test)]
mod tests {
    use super::{super::results::tests::results, *};

    #[test]
    fn the_output_has_medians_ranges_baselines_libraries_and_a_verdict() {
        let text = all(&results(&[
            ("failover/zk", 0.6e9, 0.2e9),
            ("failover/curator", 3e9, 0.0),
            ("throughput/zk/64", 2e9, 0.0),
            ("throughput/raft-embedded/64", 1e9, 0.0),
            ("throughput/zk-baseline/64", 0.5e9, 0.0),
        ]));
        let speed = "\
|                           |     ZooKeeper | Raft (embedded) |
| ---                       |          ---: |            ---: |
| Failover                  |        1.50 s |               – |
| · range of 10 samples     | 600 ms–2.40 s |               – |
| Throughput, 64 candidates |        32.0/s |          64.0/s |
| · range of 10 samples     |   32.0–32.0/s |     64.0–64.0/s |
| · plain writes            |         128/s |               – |
";
        for expected in [
            speed,
            "- Failover: time from `kill -9`",
            "| ZooKeeper | Curator       | Failover    | 3.00 s | 1.50 s | 2.0× faster |",
            "- Throughput, 64 candidates: Raft (embedded) is fastest, 2.0× ahead of ZooKeeper.",
        ] {
            assert!(text.contains(expected), "no {expected:?} in:\n{text}");
        }
        assert!(!text.contains("Handover") && !text.contains("Cost"), "{text}");
    }
}
