//! Draws the results as bar charts: an HTML page with all rows, and an SVG picture for the README.

use anyhow::Result;
use minijinja::{AutoEscape, Environment, UndefinedBehavior, Value, context, syntax::SyntaxConfig};

use super::{
    catalogue::{self, MAIN, Role, Row, SECTIONS, Unit},
    markdown,
    results::{Figure, RULE, Results},
};

/// A bar runs off the scale if it is this many times longer than the row's typical bar. Otherwise one slow
/// backend would make all other bars invisible.
const OFF_SCALE: f64 = 20.0;

pub(super) fn page(results: &Results, metadata: &str) -> Result<String> {
    let section = |(heading, rows): (&str, &[Row])| {
        let charts = rows.iter().filter_map(|row| chart(results, row, &results.of(row)));
        context! { heading, charts => Vec::from_iter(charts) }
    };
    let sections = SECTIONS.map(section);
    let verdicts = Vec::from_iter(catalogue::rows().filter_map(|row| {
        Some(context! { id => row.id, title => row.title, verdict => results.verdict(row)? })
    }));
    let terms = markdown::terms(results);
    render(
        include_str!("page.html"),
        context! { sections, verdicts, terms, metadata, rule => RULE, advice => markdown::ADVICE },
    )
}

pub(super) fn picture(results: &Results) -> Result<String> {
    let main = |row| Vec::from_iter(MAIN.iter().filter_map(|backend| results.get(row, backend)));
    let charts = SECTIONS[0].1.iter().filter_map(|row| chart(results, row, &main(row)));
    render(include_str!("picture.svg"), context! { charts => Vec::from_iter(charts) })
}

/// Returns what the templates need to draw one row, or `None` if there are no figures. Lengths are percentages
/// of the chart's width.
fn chart(results: &Results, row: &Row, figures: &[&Figure]) -> Option<Value> {
    let mut medians = Vec::from_iter(figures.iter().map(|figure| figure.median()));
    medians.sort_by(f64::total_cmp);
    let limit = medians.get(medians.len().checked_sub(1)? / 2)? * OFF_SCALE;
    let longest = *medians.iter().rfind(|median| **median <= limit)?;
    // Leave room for the largest sample, unless it is an outlier.
    let end = figures
        .iter()
        .map(|figure| figure.quantile(1.0))
        .filter(|max| *max <= longest * 1.5)
        .fold(longest, f64::max);
    let length = |value: f64| (1000.0 * value / end).min(1000.0).round() / 10.0;
    let bar = |figure: &&Figure| {
        let (class, backend) = match figure.subject.role {
            Role::Backend => (figure.subject.family(), None),
            Role::Baseline(backend) | Role::Library(backend) => ("other", Some(backend)),
        };
        context! {
            class,
            // A filter may have excluded the backend, and then the bar must not look like a part of the one above.
            is_nested => backend.is_some_and(|backend| results.get(row, backend).is_some()),
            label => figure.subject.title,
            benchmark => row.benchmark(figure.subject),
            median => figure.show_median(),
            range => figure.show_range(),
            length => length(figure.median()),
            min => length(figure.quantile(0.0)),
            max => length(figure.quantile(1.0)),
            is_off_scale => figure.median() > end,
        }
    };
    let axis = match row.unit {
        Unit::Time => "time, shorter is better",
        Unit::Rate(_) => "elections per second, longer is better",
        Unit::Cpu | Unit::Memory => "shorter is better",
    };
    Some(context! {
        axis,
        id => row.id,
        title => row.title,
        definition => row.definition,
        verdict => results.verdict(row),
        samples => figures[0].samples(),
        bars => Vec::from_iter(figures.iter().map(bar)),
    })
}

fn render(template: &str, context: Value) -> Result<String> {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_auto_escape_callback(|_| AutoEscape::Html);
    environment.set_syntax(SyntaxConfig::builder().trim_blocks(true).keep_trailing_newline(true).build()?);
    environment.add_filter("markdown", |markdown: &str| {
        let mut html = String::new();
        pulldown_cmark::html::push_html(&mut html, pulldown_cmark::Parser::new(markdown));
        Value::from_safe_string(html.replace("<p>", "").replace("</p>\n", ""))
    });
    Ok(environment.render_str(template, context)?)
}

#[cfg(test)]
mod tests {
    use super::{super::results::tests::results, *};

    #[test]
    fn throughput_is_drawn_as_a_rate() {
        let results = results(&[("throughput/etcd/1", 4e6, 0.0), ("throughput/zk/1", 1e6, 0.0)]);
        let picture = picture(&results).unwrap();
        let picture = roxmltree::Document::parse(&picture).unwrap();
        let width = |class| {
            let bar = picture.descendants().find(|node| node.attribute("class") == Some(class)).unwrap();
            bar.attribute("width").unwrap().parse::<f64>().unwrap()
        };
        assert_eq!(width("zk"), 4.0 * width("etcd"));
        assert!(picture.descendants().any(|node| node.text() == Some("1,000/s")));
    }

    #[test]
    fn one_slow_backend_runs_off_the_scale() {
        let results =
            results(&[("handover/etcd", 1e6, 0.0), ("handover/zk", 2e6, 0.0), ("handover/s3", 1e9, 0.0)]);
        let page = page(&results, "").unwrap();
        assert!(page.contains("width: 50.0%"), "{page}");
        assert_eq!(page.matches("off the scale").count(), 1, "{page}");
    }
}
