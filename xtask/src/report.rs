//! `cargo xtask report`: renders the results of the large benchmark matrix.
//!
//! `report/page.html` is the template of the HTML page, and `report/comparison.md.jinja` is the template of
//! the tables in `docs/measurements.md`. The templates look up charts, tables and single numbers by
//! benchmark, case and measure.

mod chart;
pub(crate) mod figure;
mod run;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, fs, path::Path, sync::Arc};

use anyhow::{Context, Result, ensure};
use clap::Args;
use minijinja::{Environment, Value, context, value::Kwargs};

use crate::run::target_dir;
use figure::{BACKENDS, Figure, Measure, read, short, show};

/// What to report.
#[derive(Debug, Default, Args)]
pub(crate) struct ReportArguments {
    /// Also update docs/report and the generated tables in docs/measurements.md. All results must come from
    /// one machine and one commit, without uncommitted changes
    #[arg(long)]
    pub(crate) update_docs: bool,
    /// The directory with criterion's results [default: target/criterion-matrix]
    #[arg(long, value_name = "DIR")]
    pub(crate) criterion: Option<std::path::PathBuf>,
    /// The directory to write the report to [default: target/report]
    #[arg(long, value_name = "DIR")]
    pub(crate) output: Option<std::path::PathBuf>,
}

/// Where `--update-docs` writes the page.
const PAGE: &str = "docs/report/index.html";

pub(crate) const STYLE: &str = include_str!("report/style.css");

/// The document with the tables, which are between the two markers.
const COMPARISON: &str = "docs/measurements.md";
const BEGIN: &str = "<!-- report:begin (generated with --update-docs; do not edit) -->\n";
const END: &str = "<!-- report:end -->";

const NOT_MEASURED: &str = "not measured";

pub(crate) fn all(arguments: &ReportArguments) -> Result<()> {
    let results = arguments.criterion.clone().unwrap_or_else(|| target_dir().join("criterion-matrix"));
    let [page, comparison] = render(read(&results)?)?;
    let output = arguments.output.clone().unwrap_or_else(|| target_dir().join("report"));
    fs::create_dir_all(&output)?;
    for (name, text) in [("index.html", &page), ("comparison.md", &comparison)] {
        let path = output.join(name);
        fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
        println!("{}", path.display());
    }
    if arguments.update_docs {
        ensure_publishable(&results)?;
        fs::write(PAGE, page)?;
        update(COMPARISON, &comparison)?;
    }
    Ok(())
}

/// Replaces the generated part of a document.
pub(crate) fn update(path: &'static str, text: &str) -> Result<()> {
    Ok(fs::write(path, with_comparison(&fs::read_to_string(path)?, text).context(path)?)?)
}

/// The backends, as the figures name them.
pub(crate) fn backends() -> [&'static str; 8] {
    BACKENDS.map(|(backend, _)| backend)
}

/// Whether a backend is always measured on a single server.
pub(crate) fn has_one_server(backend: &str) -> bool {
    ["redis", "s3"].contains(&backend)
}

/// Fails unless the results are full measurements of one commit on one machine.
pub(crate) fn ensure_publishable(results: &Path) -> Result<()> {
    let flaws = run::describe(&read(results)?).flaws;
    ensure!(flaws.is_empty(), "{} cannot be published. {}", results.display(), flaws.join(" "));
    Ok(())
}

/// The rows and the charts in `target/report` that lack a figure.
pub(crate) fn gaps() -> Result<Vec<String>> {
    let text = |name: &str| fs::read_to_string(target_dir().join("report").join(name));
    Ok(gaps_in(&text("index.html")?, &text("comparison.md")?))
}

fn gaps_in(page: &str, comparison: &str) -> Vec<String> {
    let rows = comparison.lines().filter(|line| line.contains("| not measured"));
    let charts = page.split("Not measured: ").skip(1).filter_map(|rest| rest.split('<').next());
    rows.chain(charts).map(str::to_owned).collect()
}

/// Checks that the documents have their markers, and a table between them.
pub(crate) fn check() -> Result<()> {
    for path in [COMPARISON, "README.md", "bench/README.md"] {
        let text = fs::read_to_string(path)?;
        let emptied = with_comparison(&text, "").context(path)?;
        let has_table = text.matches("| --- ").count() > emptied.matches("| --- ").count();
        ensure!(has_table, "{path} has no table between its markers: see bench/README.md");
    }
    Ok(())
}

fn with_comparison(document: &str, comparison: &str) -> Result<String> {
    let parts = document.split_once(BEGIN).and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)));
    let (before, after) =
        parts.with_context(|| format!("one line {BEGIN:?} must stand above one {END:?}"))?;
    ensure!(!after.contains(BEGIN) && !after.contains(END), "it has its markers twice");
    Ok(format!("{before}{BEGIN}\n{}\n\n{END}{after}", comparison.trim()))
}

/// The page, and the comparison in Markdown.
fn render(figures: Vec<Figure>) -> Result<[String; 2]> {
    let run = run::describe(&figures);
    let all = Arc::new(figures);
    let mut env = Environment::new();
    env.set_undefined_behavior(minijinja::UndefinedBehavior::Strict);
    env.add_template("page.html", include_str!("report/page.html"))?;
    env.add_template("comparison.md", include_str!("report/comparison.md.jinja"))?;
    env.add_global("style", Value::from_safe_string(STYLE.to_owned()));
    env.add_global("run", Value::from_serialize(run));
    let figures = Arc::clone(&all);
    env.add_function("chart", move |title: &str, bench: &str, case: &str, measure: &str, options: Kwargs| {
        let bars = select(&figures, bench, case, measure.parse()?);
        let axis = options.get::<Option<&str>>("axis_of")?;
        let widest = axis.map_or_else(Vec::new, |other| select(&figures, bench, other, Measure::Time));
        Ok(Value::from_safe_string(chart::draw(title, measure.parse()?, &bars, &widest)))
    });
    let figures = Arc::clone(&all);
    env.add_function("measured", move |bench: &str, charts: Vec<Vec<String>>| {
        let has = |case: &String| !select(&figures, bench, case, Measure::Time).is_empty();
        Value::from_iter(charts.into_iter().filter(|chart| chart.get(1).is_some_and(has)))
    });
    let figures = Arc::clone(&all);
    env.add_function("headline", move |bench: &str, case: &str, measure: &str| {
        headline(&figures, bench, case, measure)
    });
    let figures = Arc::clone(&all);
    env.add_function("table", move |kind: &str, bench: &str| {
        Value::from_serialize(table(&figures, kind, bench))
    });
    let figures = Arc::clone(&all);
    env.add_function("cell", move |backend: &str, bench: &str, case: &str, what: &str, options: Kwargs| {
        let tuning = options.get::<Option<&str>>("tuning")?.unwrap_or_default();
        cell(&figures, backend, (bench, case), what, tuning, options.get::<Option<&str>>("beside")?)
    });
    let context = context! { servers => usual_servers(&all) };
    let render = |name| env.get_template(name)?.render(&context);
    let rendered = render("page.html").and_then(|page| Ok([page, render("comparison.md")?]));
    rendered.context("a template of the report")
}

/// What a chart shows: the figures of a case that have the measure. The in-memory backend is left out: it talks to no
/// service, so its numbers would dwarf the others.
fn select<'a>(figures: &'a [Figure], bench: &str, case: &str, measure: Measure) -> Vec<&'a Figure> {
    let fits =
        |figure: &&Figure| figure.bench == bench && figure.is_case(case) && figure.backend() != "memory";
    figures.iter().filter(fits).filter(|figure| figure.value(measure).is_some()).collect()
}

/// Three servers, the usual deployment, or one if only that was measured.
fn usual_servers(figures: &[Figure]) -> u32 {
    // Ignore the bench `failover`: it needs three Raft members even in a run where everything else had one server.
    let others = figures.iter().filter(|figure| figure.bench != "failover");
    let counts: BTreeSet<u32> = others.map(|figure| figure.size()).collect();
    if counts.contains(&3) { 3 } else { counts.last().copied().unwrap_or(3) }
}

fn is_usual(figures: &[Figure], figure: &Figure) -> bool {
    figure.size() == usual_servers(figures)
        || has_one_server(figure.backend())
        || figure.bench == "check"
        || figure.bench == "failover" && figure.is_embedded()
}

/// `etcd 1.70 ms, ZooKeeper 1.54 ms`: each backend with default settings on the usual number of servers.
fn headline(figures: &[Figure], bench: &str, case: &str, measure: &str) -> Result<String, minijinja::Error> {
    let measure: Measure = measure.parse()?;
    let selected = select(figures, bench, case, measure);
    let of = |(backend, name): &(&str, &str)| {
        let own =
            selected.iter().find(|it| it.backend() == *backend && !it.is_tuned() && is_usual(figures, it))?;
        Some(format!("{name} {}", show(measure, own.value(measure)?)))
    };
    Ok(BACKENDS.iter().filter_map(of).collect::<Vec<_>>().join(", "))
}

/// One cell of the comparison. `what` is a measure or one of the words below; after `their `, it is the competitor's.
/// `beside` chooses among the competitors of a takeover.
fn cell(
    figures: &[Figure],
    backend: &str,
    (bench, case): (&str, &str),
    what: &str,
    tuning: &str,
    beside: Option<&str>,
) -> Result<String, minijinja::Error> {
    let selected = select(figures, bench, case, Measure::Time);
    let ours =
        selected.iter().find(|it| it.backend() == backend && it.tuning() == tuning && is_usual(figures, it));
    let competitor = ours.and_then(|ours| match beside {
        Some(library) => Some(ours.subject.replace(backend, library)),
        None => ours.competitor.clone(),
    });
    let theirs = selected.iter().find(|it| Some(&it.subject) == competitor.as_ref());
    let times = ours.and_then(|ours| match beside {
        Some(_) => Some(ours.median / theirs?.median),
        None => ours.times_competitor,
    });
    let (figure, what) = what.strip_prefix("their ").map_or((ours, what), |what| (theirs, what));
    let Some(figure) = figure else { return Ok(NOT_MEASURED.to_owned()) };
    let text = match what {
        "ttl" => figure.servers.as_ref().map(figure::Servers::ttl),
        "size" => figure.case.split_once(", ").map(|(_, size)| size.to_owned()),
        "samples" => Some(figure.samples.to_string()),
        "operations" => Some(figure.operations.to_string()),
        "range" => Some(figure.spread()),
        "baseline" => Some(figure.times_raw.map_or_else(|| "–".to_owned(), |times| figure.ratio(times))),
        "competitor" => times.map(|times| figure.ratio(times)),
        "verdict" => theirs.zip(times).map(|(theirs, times)| figure.verdict(theirs, times)),
        "p99" if figure.value(Measure::P99).is_none() => Some("too few".to_owned()),
        _ => {
            let measure: Measure = what.parse()?;
            figure.value(measure).map(|value| show(measure, value).replace("/s", ""))
        }
    };
    Ok(text.unwrap_or_else(|| NOT_MEASURED.to_owned()))
}

/// The rows of a table: `figures` or `costs` of a bench, or what it costs to hold elections.
fn table(figures: &[Figure], kind: &str, bench: &str) -> Vec<Vec<String>> {
    let row = |figure: &Figure| {
        let value = |measure: Measure| {
            figure.value(measure).map_or_else(|| "not counted".to_owned(), |value| show(measure, value))
        };
        let time = |ns: f64| show(Measure::Time, ns);
        let cells = match kind {
            "figures" => vec![
                time(figure.median),
                figure.spread(),
                figure.p99_ns.filter(|_| figure.operations >= 100).map(time).unwrap_or_default(),
                format!("{} × {}", figure.samples, short(figure.iterations / figure.samples as f64)),
                figure.raw_ns.map(time).unwrap_or_default(),
                figure.compared(),
            ],
            "costs" => {
                figure.cost.as_ref()?;
                [Measure::Requests, Measure::Flushes, Measure::Processor].map(value).into()
            }
            _ => {
                let held = figure.cost.as_ref()?.held.as_ref()?;
                let measures = [Measure::HeldMemory, Measure::HeldRequests, Measure::HeldProcessor];
                let mut cells: Vec<String> = measures.map(value).into();
                cells.extend([format!("{:+}", held.tasks), format!("{:+}", held.threads)]);
                cells
            }
        };
        Some([vec![figure.title(), figure.case.clone()], cells].concat())
    };
    figures.iter().filter(|figure| figure.bench == bench).filter_map(row).collect()
}
