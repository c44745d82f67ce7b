//! The machine, time and commit of a benchmark run.

use std::{
    collections::BTreeSet,
    time::{Duration, UNIX_EPOCH},
};

use serde::Serialize;

use super::figure::Figure;

#[derive(Serialize)]
pub(super) struct Run {
    count: usize,
    when: String,
    machines: String,
    commits: String,
    /// The compiler, and the packages of the implementations that ours are compared with.
    software: String,
    busy: String,
    /// One row per kind of server: its software, how many there were, `default` or `tuned`, the TTL, and its settings.
    servers: BTreeSet<[String; 5]>,
    /// Why the figures cannot be published.
    pub(super) flaws: Vec<String>,
    /// Caveats for the reader.
    warnings: Vec<String>,
}

pub(super) fn describe(figures: &[Figure]) -> Run {
    let contexts = || figures.iter().map(|figure| &figure.context);
    let join = |words: &BTreeSet<String>| words.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
    let commits: BTreeSet<String> =
        contexts().map(|at| at.commit.clone().unwrap_or_else(|| "an unknown commit".to_owned())).collect();
    let machines =
        contexts().map(|at| format!("{} cores of {}, Linux {}", at.cores, at.processor, at.kernel));
    let machines: BTreeSet<String> = machines.collect();
    let first = contexts().map(|at| at.started).min().unwrap_or_default();
    let last = figures.iter().map(|figure| figure.ended).max().unwrap_or_default();
    let busy = contexts().filter_map(|at| Some((at.busy?, at.cores))).max_by(|a, b| a.0.total_cmp(&b.0));
    let (busy, cores) = busy.unwrap_or_default();
    let quick = figures.iter().filter(|figure| figure.quick).count();
    #[expect(clippy::cast_precision_loss, reason = "a number of processors")]
    let is_busy = busy > cores as f64 * 0.2;
    let flaws = [
        (commits.len() > 1, format!("The figures come from several commits: {}.", join(&commits))),
        (contexts().any(|at| at.commit.is_none()), "The commit is unknown.".into()),
        (
            commits.iter().any(|commit| commit.ends_with('+')),
            "The sources differed from the commit (marked +).".into(),
        ),
        (machines.len() > 1, "The figures come from several machines: do not compare them.".into()),
        (quick > 0, format!("{quick} of {} figures were measured with --quick.", figures.len())),
    ];
    let warning = format!("Other programs used {busy:.1} of {cores} cores when a benchmark began.");
    Run {
        count: figures.len(),
        when: format!("{} to {}", date(first), date(last)),
        machines: join(&machines),
        commits: join(&commits),
        software: join(&contexts().flat_map(|at| at.software.clone()).collect()),
        busy: format!("{busy:.1}"),
        servers: figures.iter().filter_map(row).collect(),
        flaws: flaws.into_iter().filter_map(|(holds, text)| holds.then_some(text)).collect(),
        warnings: Vec::from_iter(is_busy.then_some(warning)),
    }
}

fn row(figure: &Figure) -> Option<[String; 5]> {
    let servers = figure.servers.as_ref()?;
    let tuning = if figure.is_tuned() { "tuned" } else { "default" };
    Some([
        servers.software.clone(),
        servers.count.to_string(),
        tuning.to_owned(),
        servers.ttl(),
        servers.flags.clone(),
    ])
}

/// `2026-11-24 20:15 UTC`.
fn date(unix: u64) -> String {
    let text = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(unix)).to_string();
    format!("{} UTC", text[..16].replace('T', " "))
}
