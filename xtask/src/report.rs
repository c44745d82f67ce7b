//! `cargo xtask report`: what the benches measured. `report/page.html` is the page, `report/comparison.md.jinja` the tables in
//! `docs/choosing.md`; both are templates that ask for charts, tables and single numbers by bench, case and measure.

mod chart;
mod figure;
mod overview;
mod run;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, env, fs, path::PathBuf, sync::Arc};

use anyhow::{Context, Result, ensure};
use minijinja::{Environment, Value, context, value::Kwargs};

use crate::cli::ReportArguments;
use figure::{BACKENDS, Figure, Measure, read, short, show};

/// Where `--update-docs` writes the page.
const PAGE: &str = "docs/report/index.html";

/// Where it writes the README's chart.
const OVERVIEW: &str = "docs/report/overview.svg";

/// The document with the comparison, which stands between the two markers.
const COMPARISON: &str = "docs/choosing.md";
const BEGIN: &str = "<!-- report:begin (written by cargo xtask report --update-docs; do not edit) -->\n";
const END: &str = "<!-- report:end -->";

pub(crate) fn all(arguments: &ReportArguments) -> Result<()> {
    let target = PathBuf::from(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()));
    let measured = read(&arguments.criterion.clone().unwrap_or_else(|| target.join("criterion")))?;
    let overview = overview(&measured)?;
    let (page, comparison) = render(measured)?;
    let output = arguments.output.clone().unwrap_or_else(|| target.join("report")).join("index.html");
    for path in [Some(output), arguments.update_docs.then(|| PAGE.into())].into_iter().flatten() {
        fs::create_dir_all(path.parent().context("a page in no folder")?)?;
        fs::write(&path, &page).with_context(|| format!("writing {}", path.display()))?;
        println!("{}", path.display());
    }
    if arguments.update_docs {
        fs::write(OVERVIEW, overview + "\n")?;
        fs::write(COMPARISON, with_comparison(&fs::read_to_string(COMPARISON)?, &comparison)?)?;
    }
    Ok(())
}

/// The rows of the published comparison, and the charts of the published page, that lack a figure.
pub(crate) fn gaps() -> Result<Vec<String>> {
    Ok(gaps_in(&fs::read_to_string(PAGE)?, &fs::read_to_string(COMPARISON)?))
}

fn gaps_in(page: &str, comparison: &str) -> Vec<String> {
    let rows = comparison.lines().filter(|line| line.contains("| not measured"));
    let charts = page.split("Not measured: ").skip(1).filter_map(|rest| rest.split('<').next());
    rows.chain(charts).map(str::to_owned).collect()
}

/// Checks that the document has its markers, and a table between them.
pub(crate) fn check() -> Result<()> {
    let text = fs::read_to_string(COMPARISON)?;
    let table = text.split_once(BEGIN).and_then(|(_, rest)| rest.split_once(END));
    ensure!(
        table.is_some_and(|(table, _)| table.contains("| --- |")),
        "{COMPARISON} has no table between its markers: run cargo xtask report --update-docs"
    );
    with_comparison(&text, "").map(drop)
}

fn with_comparison(document: &str, comparison: &str) -> Result<String> {
    let parts = document.split_once(BEGIN).and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)));
    let (before, after) =
        parts.with_context(|| format!("one line {BEGIN:?} must stand above one {END:?}"))?;
    ensure!(!after.contains(BEGIN) && !after.contains(END), "{COMPARISON} has its markers twice");
    Ok(format!("{before}{BEGIN}\n{}\n\n{END}{after}", comparison.trim()))
}

fn overview(figures: &[Figure]) -> Result<String> {
    let usual: Vec<_> = figures.iter().filter(|it| is_usual(figures, it) && !it.is_tuned()).collect();
    overview::draw(&usual, usual_servers(figures))
}

/// The page, and the comparison in Markdown.
fn render(figures: Vec<Figure>) -> Result<(String, String)> {
    let run = run::describe(&figures);
    let all = Arc::new(figures);
    let mut env = Environment::new();
    env.set_undefined_behavior(minijinja::UndefinedBehavior::Strict);
    env.add_template("page.html", include_str!("report/page.html"))?;
    env.add_template("comparison.md", include_str!("report/comparison.md.jinja"))?;
    env.add_global("style", Value::from_safe_string(include_str!("report/style.css").to_owned()));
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
    env.add_function("best", move |bench: &str, case: &str, measure: &str| {
        best(&figures, bench, case, measure)
    });
    let figures = Arc::clone(&all);
    env.add_function("table", move |kind: &str, bench: &str| {
        Value::from_serialize(table(&figures, kind, bench))
    });
    let figures = Arc::clone(&all);
    env.add_function("cell", move |backend: &str, bench: &str, case: &str, what: &str, options: Kwargs| {
        let tuned = options.get::<Option<bool>>("tuned")?.unwrap_or_default();
        cell(&figures, backend, (bench, case), what, tuned)
    });
    let context = context! { servers => usual_servers(&all), goals => goals(&all) };
    let render = |name| env.get_template(name)?.render(&context);
    let rendered = render("page.html").and_then(|page| Ok((page, render("comparison.md")?)));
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
        || figure.bench == "check"
        || figure.bench == "failover" && figure.is_embedded()
}

/// `etcd 1.70 ms, ZooKeeper 1.54 ms`: each backend at its best on the usual number of servers.
fn best(figures: &[Figure], bench: &str, case: &str, measure: &str) -> Result<String, minijinja::Error> {
    let measure: Measure = measure.parse()?;
    let selected = select(figures, bench, case, measure);
    let best = |(backend, name): &(&str, &str)| {
        let own = selected.iter().filter(|figure| figure.backend() == *backend && is_usual(figures, figure));
        let values = own.filter_map(|figure| figure.value(measure));
        let best = if measure == Measure::Rate { values.reduce(f64::max) } else { values.reduce(f64::min) };
        Some(format!("{name} {}", show(measure, best?)))
    };
    Ok(BACKENDS.iter().filter_map(best).collect::<Vec<_>>().join(", "))
}

/// One number of the comparison. `what` is a measure, the `ttl`, or the ratio to the `baseline` or the `competitor`.
fn cell(
    figures: &[Figure],
    backend: &str,
    (bench, case): (&str, &str),
    what: &str,
    tuned: bool,
) -> Result<String, minijinja::Error> {
    let measure =
        if matches!(what, "ttl" | "baseline" | "competitor") { Measure::Time } else { what.parse()? };
    let fits = |figure: &&Figure| {
        figure.backend() == backend && figure.is_tuned() == tuned && is_usual(figures, figure)
    };
    let Some(figure) = select(figures, bench, case, measure).into_iter().find(fits) else {
        return Ok("not measured".to_owned());
    };
    let text = match what {
        "ttl" => figure.ttl().map(str::to_owned),
        "baseline" => figure.times_raw.map(|times| figure.ratio(times)),
        "competitor" => figure.times_competitor.map(|times| figure.ratio(times)),
        _ => figure.value(measure).map(|value| show(measure, value).replace("/s", "")),
    };
    Ok(text.unwrap_or_else(|| "–".to_owned()))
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
                format!("{} – {}", time(figure.fastest), time(figure.slowest)),
                figure.p99_ns.filter(|_| figure.operations >= 100).map(time).unwrap_or_default(),
                format!("{} × {}", figure.samples, short(figure.iterations / figure.samples as f64)),
                figure.raw_ns.map(time).unwrap_or_default(),
                figure.compared(),
                figure.goal.as_ref().map(figure::Goal::to_string).unwrap_or_default(),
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

/// How many goals were reached, and the figures that missed theirs.
fn goals(figures: &[Figure]) -> Value {
    let goals = figures.iter().filter_map(|figure| Some((figure, figure.goal.as_ref()?)));
    let judged: Vec<_> = goals.filter(|(_, goal)| goal.reached.is_some()).collect();
    let missed = judged.iter().filter(|(_, goal)| goal.reached == Some(false));
    let missed = missed.map(|(figure, goal)| {
        vec![
            figure.bench.clone(),
            figure.title(),
            figure.case.clone(),
            goal.aim.clone(),
            goal.measured.clone(),
        ]
    });
    let missed: Vec<_> = missed.collect();
    context! { all => judged.len(), reached => judged.len() - missed.len(), missed }
}
