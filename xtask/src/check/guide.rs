//! Checks that the code in `docs/guide` is identical to the example files, which are compiled and tested.

use std::fs;

use anyhow::{Context, Result, ensure};

const GUIDE: &str = "docs/guide";

pub(super) fn check() -> Result<()> {
    let index = read(&format!("{GUIDE}/README.md"))?;
    for entry in fs::read_dir(GUIDE)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name != "README.md" {
            ensure!(index.contains(&format!("]({name})")), "{GUIDE}/README.md has no link to {name}");
            let path = format!("{GUIDE}/{name}");
            check_page(&read(&path)?, read).context(path)?;
        }
    }
    Ok(())
}

/// Compares each code block with the file that the preceding line names. Rust and YAML blocks must name a file.
fn check_page(page: &str, read: impl Fn(&str) -> Result<String>) -> Result<()> {
    let parts = Vec::from_iter(page.split("```"));
    for [text, block] in parts.as_chunks().0 {
        let (language, code) = block.split_once('\n').unwrap_or_default();
        let marker = text.lines().last().unwrap_or_default();
        let Some(path) = marker.strip_prefix("<!-- file: ").and_then(|rest| rest.strip_suffix(" -->")) else {
            let needs_file = language.starts_with("rust") || language.starts_with("yaml");
            ensure!(!needs_file, "put <!-- file: PATH --> before each {language} block");
            continue;
        };
        let is_identical = read(path)?.split_once("\n\n").is_some_and(|(_comment, rest)| rest == code);
        ensure!(is_identical, "a code block differs from {path}: copy the file, without its first comment");
    }
    Ok(())
}

fn read(path: &str) -> Result<String> {
    Ok(fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?.replace("\r\n", "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_block_must_match_its_file() {
        let check = |page| check_page(page, |_| Ok("//! A comment.\n\nfn main() {}\n".to_owned()));
        assert!(check("<!-- file: a.rs -->\n```rust\nfn main() {}\n```\n\n```console\n$ ls\n```\n").is_ok());
        assert!(check("<!-- file: a.rs -->\n```rust\nfn other() {}\n```\n").is_err());
        assert!(check("No marker.\n```rust\nfn main() {}\n```\n").is_err());
    }
}
