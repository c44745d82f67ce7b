//! What documents point to: other files, their headings, and tests.

use std::{collections::HashSet, fs, path::Path};

use anyhow::{Result, bail};
use pulldown_cmark::{Event, Parser, Tag, TagEnd};

use crate::run;

/// A function name with at least this many words is taken for a test.
const WORDS_OF_A_TEST: usize = 6;

pub(super) fn check() -> Result<()> {
    let files = run::source_files()?;
    let with = |ending: &'static str| files.iter().filter(move |file| file.ends_with(ending));
    let mut functions = HashSet::new();
    for text in with(".rs").filter_map(|file| fs::read_to_string(file).ok()) {
        functions
            .extend(text.split("fn ").skip(1).map(|rest| words(rest).next().unwrap_or_default().to_owned()));
    }
    let mut problems = Vec::new();
    for file in with(".md") {
        let Ok(text) = fs::read_to_string(file) else { continue };
        for event in Parser::new(&text) {
            match event {
                Event::Start(Tag::Link { dest_url, .. }) if !leads_somewhere(Path::new(file), &dest_url) => {
                    problems.push(format!("{file}: the link to {dest_url} leads nowhere"));
                }
                Event::Code(code) => {
                    let missing = words(&code).filter(|word| is_test(word) && !functions.contains(*word));
                    problems.extend(missing.map(|test| format!("{file}: there is no test {test}")));
                }
                _ => {}
            }
        }
    }
    if problems.is_empty() { Ok(()) } else { bail!("\n{}", problems.join("\n")) }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
}

fn is_test(word: &str) -> bool {
    let is_metric = word.starts_with("election_");
    word.split('_').count() >= WORDS_OF_A_TEST && !word.contains(char::is_uppercase) && !is_metric
}

/// Links to the web are not checked.
fn leads_somewhere(from: &Path, link: &str) -> bool {
    if link.contains("://") {
        return true;
    }
    let (file, heading) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { from.to_owned() } else { from.with_file_name(file) };
    if heading.is_empty() {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|text| anchors(&text).contains(heading))
}

/// The headings of a document, as GitHub writes them into links.
fn anchors(text: &str) -> HashSet<String> {
    let mut anchors = HashSet::new();
    let mut heading = None;
    for event in Parser::new(text) {
        match event {
            Event::Start(Tag::Heading { .. }) => heading = Some(String::new()),
            Event::End(TagEnd::Heading(_)) => anchors.extend(heading.take()),
            Event::Text(part) | Event::Code(part) => {
                if let Some(heading) = &mut heading {
                    let kept = part.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
                    heading.extend(kept.flat_map(char::to_lowercase).map(|c| if c == ' ' { '-' } else { c }));
                }
            }
            _ => {}
        }
    }
    anchors
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_needs_its_file_and_its_heading() {
        let folder = tempfile::TempDir::new().unwrap();
        let page = folder.path().join("page.md");
        fs::write(&page, "# What `a_test` shows, and why\n").unwrap();
        for link in [
            "page.md",
            "#what-a_test-shows-and-why",
            "page.md#what-a_test-shows-and-why",
            "https://example.org/x",
        ] {
            assert!(leads_somewhere(&page, link), "{link}");
        }
        for link in ["other.md", "#what", "page.md#what", "other.md#what-a_test-shows-and-why"] {
            assert!(!leads_somewhere(&page, link), "{link}");
        }
    }
}
