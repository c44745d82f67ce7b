//! Checks the references in documents: links to files and headings, and the names of tests.
//!
//! A document names the tests that support a claim in an HTML comment that begins with "tested by", so that
//! the names do not distract readers. Those tests must exist, and the visible text must not name any test.

use std::{collections::HashSet, fs, path::Path};

use anyhow::{Result, bail};
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use crate::run;

/// A name with at least this many words is taken for a test, even if there is no such function.
const WORDS_OF_A_TEST: usize = 6;

/// A test with fewer words than this may share its name with a method or a parameter.
const WORDS_OF_A_SHORT_TEST: usize = 3;

/// The file that gives each page of the guide a module in rustdoc.
const GUIDE_MODULES: &str = "src/pages.rs";

pub(super) fn check() -> Result<()> {
    let files = run::source_files()?;
    let read = |ending: &str| -> Vec<(&str, String)> {
        let files = files.iter().filter(|file| file.ends_with(ending));
        files.filter_map(|file| Some((file.as_str(), fs::read_to_string(file).ok()?))).collect()
    };
    let sources = read(".rs");
    let names = Names::of(&sources);
    let modules = fs::read_to_string(GUIDE_MODULES)?;
    let mut problems = Vec::new();
    for (file, text) in read(".md") {
        problems.extend(broken_links(file, &text));
        problems.extend(missing_module(file, &modules));
        problems.extend(names.problems(file, &text));
    }
    // The comments of tests may speak of other tests.
    for (file, source) in sources.iter().filter(|(file, _)| !file.contains("test")) {
        problems.extend(names.problems(file, &rustdoc(source)));
    }
    if problems.is_empty() { Ok(()) } else { bail!("\n{}", problems.join("\n")) }
}

/// A page of the guide needs a module that is named after its file, because links to the page lead there.
fn missing_module(file: &str, modules: &str) -> Option<String> {
    let page = file.strip_prefix("docs/guide/").filter(|page| *page != "README.md")?;
    let module = page.trim_end_matches(".md").replace('-', "_");
    let item = format!("    #[doc = page!({page:?})]\n    pub mod {module} {{}}");
    let is_listed = modules.replace('\r', "").contains(&item);
    (!is_listed).then(|| format!("{file}: add its module to {GUIDE_MODULES}:\n{item}"))
}

/// The names in the workspace's Rust files.
#[derive(Default)]
struct Names<'a> {
    files: Vec<&'a str>,
    functions: HashSet<&'a str>,
    /// The functions with `#[test]` or `#[tokio::test]`. The conformance laws have neither.
    tests: HashSet<&'a str>,
}

impl<'a> Names<'a> {
    fn of(sources: &'a [(&'a str, String)]) -> Self {
        let first_word = |text: &'a str| words(text).next();
        let mut names = Self::default();
        for (file, source) in sources {
            names.files.push(file);
            names.functions.extend(source.split("fn ").skip(1).filter_map(first_word));
            for attribute in ["#[test]", "#[tokio::test"] {
                let items = source.split(attribute).skip(1);
                names.tests.extend(items.filter_map(|item| first_word(item.split_once("fn ")?.1)));
            }
        }
        names
    }

    /// The tests that `markdown` names but that do not exist, and those that it names outside a comment.
    fn problems(&self, file: &str, markdown: &str) -> Vec<String> {
        let mut missing = Vec::new();
        let mut misplaced = Vec::new();
        for (event, range) in Parser::new_ext(markdown, Options::ENABLE_TABLES).into_offset_iter() {
            let text = &markdown[range];
            match event {
                Event::Start(Tag::HtmlBlock) | Event::InlineHtml(_) => {
                    let is_evidence = text.trim_start().starts_with("<!-- tested by");
                    let quoted = text.split('`').skip(1).step_by(2);
                    missing
                        .extend(quoted.filter(|name| (is_evidence || self.is_test(name)) && !self.has(name)));
                }
                Event::Code(_) => misplaced.extend(words(text).filter(|word| self.is_test(word))),
                _ => {}
            }
        }
        let missing = missing.iter().map(|test| format!("{file}: there is no test {test}"));
        let misplaced = misplaced.iter().map(|test| {
            format!(
                "{file}: the text names a test; put <!-- tested by `{test}` --> after the paragraph instead"
            )
        });
        missing.chain(misplaced).collect()
    }

    /// Whether `name` is a function, or the end of a file's path, with or without `.rs`.
    fn has(&self, name: &str) -> bool {
        let path = Path::new(name).with_extension("rs");
        self.functions.contains(name) || self.files.iter().any(|file| Path::new(file).ends_with(&path))
    }

    fn is_test(&self, word: &str) -> bool {
        let is_metric = word.starts_with("election_");
        let is_name = word.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_');
        let fewest_words = if self.tests.contains(word) { WORDS_OF_A_SHORT_TEST } else { WORDS_OF_A_TEST };
        is_name && !is_metric && word.split('_').count() >= fewest_words
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
}

/// The doc comments of a Rust file as Markdown, with an empty line for each other line.
fn rustdoc(source: &str) -> String {
    let lines = source.lines().map(str::trim_start);
    let docs = lines.map(|line| line.strip_prefix("///").or(line.strip_prefix("//!")).unwrap_or_default());
    docs.collect::<Vec<_>>().join("\n")
}

fn broken_links(file: &str, markdown: &str) -> Vec<String> {
    let broken = Parser::new(markdown).filter_map(|event| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. })
            if !leads_somewhere(Path::new(file), &dest_url) =>
        {
            Some(format!("{file}: the link to {dest_url} leads nowhere"))
        }
        _ => None,
    });
    broken.collect()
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

    const LAW: &str = "a_law_has_many_words_and_no_attribute";

    fn problems(file: &str, markdown: &str) -> Vec<String> {
        let source = format!(
            "#[tokio::test]\nasync fn we_take_turns() {{}}\nfn {LAW}() {{}}\nfn lead_until_done() {{}}"
        );
        Names::of(&[("tests/raft/sizing.rs", source)]).problems(file, markdown)
    }

    #[test]
    fn the_tests_in_a_comment_must_exist() {
        for before in ["A claim.\n", "A claim. ", "- A claim.\n  ", "| a |\n| - |\n| b |\n\n"] {
            let page = |name| format!("{before}<!-- tested by `we_take_turns`,\n  `{name}` -->\n");
            for name in [LAW, "raft/sizing.rs", "sizing"] {
                assert_eq!(problems("page.md", &page(name)), [""; 0], "{before}");
            }
            for name in ["we_take_none", "paxos/sizing.rs"] {
                assert_eq!(problems("page.md", &page(name)), [format!("page.md: there is no test {name}")]);
            }
        }
        let other = format!("<!-- see `cargo xtask` and `{LAW}_gone` -->");
        assert_eq!(problems("page.md", &other), [format!("page.md: there is no test {LAW}_gone")]);
    }

    #[test]
    fn the_text_may_not_name_a_test() {
        for name in [LAW, "we_take_turns", "a_test_that_was_renamed_long_ago"] {
            for page in [format!("A claim (`{name}`)."), format!("| a |\n| - |\n| `{name}` |")] {
                let found = problems("page.md", &page);
                assert!(matches!(&found[..], [one] if one.contains("the text names a test")), "{found:?}");
            }
        }
        let others =
            "`lead_until_done`, `election_job_tick_in_future_total`\n```sh\ncargo test we_take_turns\n```";
        assert_eq!(problems("page.md", others), [""; 0]);
    }

    #[test]
    fn rustdoc_is_checked_and_code_is_not() {
        let source = [
            "//! A claim.",
            "//! <!-- tested by `gone` -->",
            "// `we_take_turns`",
            "    /// Another (`we_take_turns`).",
        ];
        let found = problems("lib.rs", &rustdoc(&source.join("\n")));
        assert_eq!(found.len(), 2, "{found:?}");
        assert_eq!(found[0], "lib.rs: there is no test gone");
    }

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
