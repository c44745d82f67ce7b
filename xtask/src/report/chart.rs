//! Draws a bar chart. Each bar shows one measurement, with the range of its samples and its baseline.

use std::error::Error;

use plotters::{coord::ranged1d::SegmentValue, prelude::*, style::text_anchor::*};

use super::figure::{Figure, Measure, show};

/// Colours that `style.css` has variables for: the page follows the reader's light or dark scheme.
const VARIABLES: [(RGBColor, &str); 12] = [
    (TEXT, "text"),
    (GRID, "rule"),
    (RGBColor(3, 3, 3), "etcd"),
    (RGBColor(4, 4, 4), "zk"),
    (RGBColor(5, 5, 5), "raft"),
    (RGBColor(9, 9, 9), "paxos"),
    (RGBColor(8, 8, 8), "postgres"),
    (RGBColor(10, 10, 10), "kubernetes"),
    (RGBColor(11, 11, 11), "redis"),
    (RGBColor(12, 12, 12), "s3"),
    (OTHER, "other"),
    (RGBColor(7, 7, 7), "soft"),
];
const TEXT: RGBColor = RGBColor(1, 1, 1);
const GRID: RGBColor = RGBColor(2, 2, 2);
const OTHER: RGBColor = RGBColor(6, 6, 6);

/// Draws `figures` as SVG. The axis is scaled to fit `widest`, so that several charts can share one scale.
pub(super) fn draw(title: &str, measure: Measure, figures: &[&Figure], widest: &[&Figure]) -> String {
    if figures.is_empty() {
        return format!("<p class=\"missing\">Not measured: {title}.</p>");
    }
    let mut svg = String::new();
    let end = largest(measure, if widest.is_empty() { figures } else { widest });
    bars(&mut svg, title, measure, figures, end).expect("a string can be written to");
    VARIABLES.iter().fold(svg, |svg, (RGBColor(r, g, b), name)| {
        svg.replace(&format!("#{r:02X}{g:02X}{b:02X}"), &format!("var(--{name})"))
    })
}

/// The value of a bar of full length. One or two values far above all others are off the scale.
fn longest_bar(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    match values[..] {
        [.., _, third, second, _] if third > 0.0 && second > third * 50.0 => third * 1.4,
        [.., second, first] if second > 0.0 && first > second * 50.0 => second * 1.4,
        [.., first] => first,
        [] => 0.0,
    }
}

/// The end of the axis: a long bar, one slow sample, or a baseline far away must not squeeze all bars.
fn largest(measure: Measure, figures: &[&Figure]) -> f64 {
    let values = longest_bar(figures.iter().filter_map(|figure| figure.value(measure)).collect());
    let samples = figures.iter().filter_map(|figure| Some(figure.range(measure)?.1));
    let raw = figures.iter().filter_map(|figure| raw(figure, measure));
    samples.chain(raw).filter(|far| *far <= values * 1.4).fold(values, f64::max).max(f64::MIN_POSITIVE) * 1.03
}

fn raw(figure: &Figure, measure: Measure) -> Option<f64> {
    match measure {
        Measure::Time => figure.raw_ns,
        Measure::Rate => Some(figure.elements * 1e9 / figure.raw_ns?),
        _ => None,
    }
}

fn bars<'a>(
    svg: &'a mut String,
    title: &str,
    measure: Measure,
    figures: &[&Figure],
    end: f64,
) -> Result<(), Box<dyn Error + 'a>> {
    let count = figures.len();
    // The axis range includes `last`. It has at least two slots, because plotters cannot draw an axis with one.
    let last = count.max(2) - 1;
    let root = SVGBackend::with_string(svg, (700, 64 + 30 * u32::try_from(count)?)).into_drawing_area();
    let font = |size: u32| ("sans-serif", size).into_font().color(&TEXT);
    let mut chart = ChartBuilder::on(&root)
        .caption(title, font(17))
        .margin_right(86)
        .set_label_area_size(LabelAreaPosition::Left, 250)
        .set_label_area_size(LabelAreaPosition::Bottom, 26)
        .build_cartesian_2d(0.0..end, (0..last).into_segmented())?;
    // The first figure is at the top, where the axis ends.
    let name = |at: &SegmentValue<usize>| match at {
        SegmentValue::CenterOf(i) if *i < count => label(figures[count - 1 - i]),
        _ => String::new(),
    };
    let mesh = &mut chart.configure_mesh();
    mesh.disable_y_mesh().light_line_style(TRANSPARENT).bold_line_style(GRID).axis_style(GRID);
    mesh.x_labels(4).y_labels(count + 1).label_style(font(13));
    mesh.x_label_formatter(&|value| show(measure, *value)).y_label_formatter(&name).draw()?;
    for (i, figure) in figures.iter().rev().enumerate() {
        let value = figure.value(measure).unwrap_or_default();
        let top = || if i == last { SegmentValue::Last } else { SegmentValue::Exact(i + 1) };
        let middle = || SegmentValue::CenterOf(i);
        let bottom = || SegmentValue::Exact(i);
        let colour =
            VARIABLES.iter().find(|(_, name)| *name == figure.backend()).map_or(OTHER, |(colour, _)| *colour);
        let mut bar = Rectangle::new([(0.0, top()), (value.min(end), bottom())], colour.mix(0.55).filled());
        bar.set_margin(6, 6, 0, 0);
        chart.draw_series([bar])?;
        let line = |ends: [(f64, SegmentValue<usize>); 2], width: u32| {
            PathElement::new(ends.map(|(x, y)| (x.min(end), y)), TEXT.stroke_width(width))
        };
        let range = figure.range(measure).map(|(low, high)| line([(low, middle()), (high, middle())], 1));
        let raw = raw(figure, measure).map(|raw| line([(raw, top()), (raw, bottom())], 3));
        chart.draw_series(range.into_iter().chain(raw))?;
        let (x, y) = chart.backend_coord(&(end, middle()));
        if value > end {
            let style = font(13).pos(Pos::new(HPos::Right, VPos::Center));
            root.draw(&Text::new("off the scale →", (x - 6, y), style))?;
        }
        let style = font(14).pos(Pos::new(HPos::Left, VPos::Center));
        root.draw(&Text::new(show(measure, value), (622, y), style))?;
    }
    root.present()?;
    Ok(())
}

/// The subject, and the TTL if the figure depends on it: `etcd, 3 servers, ttl 2 s`.
fn label(figure: &Figure) -> String {
    let ttl = figure.ttl().map(|ttl| format!(", ttl {ttl}"));
    figure.title() + &ttl.unwrap_or_default()
}
