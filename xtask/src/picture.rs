//! `cargo xtask picture`: runs the demo, and renders its output as the terminal image in the README.

use std::fs;

use anyhow::{Context, Result};
use minijinja::{Environment, context};

use crate::run::Run;

const PICTURE: &str = "docs/demo.svg";

/// The README's first command.
const DEMO: &str = "demo";

/// A line with one of these words gets its colour.
const COLOURS: [(&str, &str); 7] = [
    ("tuned", "#8ab4f8"),
    ("killed", "#ff8a80"),
    ("paused", "#ff8a80"),
    ("told to shut down", "#ff8a80"),
    ("idempotency key", "#f0b45e"),
    ("resumes", "#7ee0a3"),
    ("exactly once", "#7ee0a3"),
];

const TEMPLATE: &str = r##"{% set height = 24 + 18 * lines | length -%}
<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 900 {{ height }}" width="900" height="{{ height }}" role="img" font-family="ui-monospace, Menlo, Consolas, 'DejaVu Sans Mono', monospace" font-size="13">
<title>The billing demo: leaders are killed, paused and shut down, and every invoice is charged once</title>
<rect width="900" height="{{ height }}" rx="8" fill="#14161a"/>
{%- for line, colour in lines %}
<text x="16" y="{{ 26 + 18 * loop.index0 }}" fill="{{ colour }}" xml:space="preserve">{{ line | escape }}</text>
{%- endfor %}
</svg>"##;

pub(crate) fn all() -> Result<()> {
    let output = Run::cargo().args([DEMO]).output()?;
    fs::write(PICTURE, draw(&output)? + "\n").with_context(|| format!("writing {PICTURE}"))?;
    println!("{PICTURE}");
    Ok(())
}

/// Shows one fault of each kind, and the summary.
fn draw(output: &str) -> Result<String> {
    let lines: Vec<&str> = output.lines().collect();
    let find = |words: &str| {
        let found = lines.iter().position(|line| line.contains(words));
        found.with_context(|| format!("the demo has not printed {words:?}:\n{output}"))
    };
    let shutdown = find("told to shut down")?;
    let end = find("no invoice is open")?;
    let command = format!("$ cargo {DEMO}");
    let shown = [&[command.as_str()], &lines[..shutdown + 3], &["    …"], &lines[end..]].concat();
    let colour =
        |line: &str| COLOURS.iter().find(|(words, _)| line.contains(words)).map_or("#e8e6e1", |it| it.1);
    let lines: Vec<_> = shown.into_iter().map(|line| (line.to_owned(), colour(line))).collect();
    Ok(Environment::new().render_str(TEMPLATE, context! { lines })?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_picture_has_the_first_faults_and_the_summary() {
        let svg =
            draw("a < b is told to shut down\nb resigns\nc leads\nc is killed\nno invoice is open\nonce")
                .unwrap();
        let svg = roxmltree::Document::parse(&svg).unwrap();
        let lines = svg.descendants().filter(|node| node.has_tag_name("text")).filter_map(|node| node.text());
        let expected =
            ["a < b is told to shut down", "b resigns", "c leads", "    …", "no invoice is open", "once"];
        assert_eq!(lines.skip(1).collect::<Vec<_>>(), expected);
        assert!(draw("the demo has failed").is_err());
    }
}
