//! Checks that the pages in `docs/guide` have commands that work, and show the real output.
//! `cargo xtask check` compares their code with this package's files.

mod backends;
#[cfg(all(feature = "postgres", feature = "etcd"))]
mod changing_backends;
#[cfg(feature = "postgres")]
mod on_postgres;

use std::collections::HashMap;
use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use tempfile::TempDir;
use testkit::ports::Port;
use testkit::{READY_WITHIN, until};
use tokio::process::{Child, Command};

use crate::end;

pub(crate) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

pub(crate) fn read(path: impl AsRef<Path>) -> Result<String> {
    let path = Path::new(ROOT).join(path);
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    Ok(text.replace("\r\n", "\n"))
}

/// Returns the name and the text of each page except the index.
fn pages() -> Result<Vec<(String, String)>> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(Path::new(ROOT).join("docs/guide"))? {
        let entry = entry?;
        if entry.file_name() != "README.md" {
            pages.push((entry.file_name().to_string_lossy().into_owned(), read(entry.path())?));
        }
    }
    Ok(pages)
}

/// Returns the page's code blocks in `language`, each with the line that precedes it.
pub(crate) fn blocks<'a>(page: &'a str, language: &str) -> Vec<(&'a str, &'a str)> {
    let parts: Vec<&str> = page.split("```").collect();
    let blocks = parts.as_chunks().0.iter().filter(|[_, code]| code.starts_with(language));
    blocks.filter_map(|[text, code]| Some((text.lines().last()?, code.split_once('\n')?.1))).collect()
}

/// Splits a command into words like a shell, but supports only double quotes.
fn words(command: &str) -> Vec<&str> {
    let parts = command.split('"').zip([false, true].into_iter().cycle());
    parts
        .flat_map(|(part, quoted)| if quoted { vec![part] } else { part.split_whitespace().collect() })
        .collect()
}

/// Removes the digits from a line, because numbers differ from run to run.
fn shape(line: &str) -> String {
    line.replace(|c: char| c.is_ascii_digit(), "")
}

/// Runs the commands on a page, as a reader of the guide would. All processes print to one file, so the lines
/// are in chronological order.
pub(crate) struct Reader {
    page: String,
    program: &'static str,
    folder: TempDir,
    ports: Vec<Port>,
}

impl Reader {
    pub(crate) fn of(page: &str, program: &'static str) -> Result<Self> {
        let page = read(format!("docs/guide/{page}"))?;
        Ok(Self { page, program, folder: tempfile::tempdir()?, ports: Vec::new() })
    }

    fn replace(&mut self, theirs: &str, ours: &str) {
        assert!(self.page.contains(theirs), "the page lacks {theirs}");
        self.page = self.page.replace(theirs, ours);
    }

    /// Replaces an address on the page with a free address, and returns the free address.
    pub(crate) fn lease(&mut self, address: &str) -> Result<String> {
        let port = Port::lease()?;
        let free = port.address().to_string();
        self.replace(address, &free);
        self.ports.push(port);
        Ok(free)
    }

    /// Finds the `n`th line that begins with `start`, and returns the remaining words of that line.
    pub(crate) fn arguments(&self, start: &str, n: usize) -> Result<Vec<&str>> {
        let command = self.page.lines().filter_map(|line| line.strip_prefix(start)).nth(n);
        Ok(words(command.with_context(|| format!("the page has too few commands {start:?}"))?))
    }

    fn command(&self, arguments: &[&str]) -> Result<Command> {
        let output = File::options().create(true).append(true).open(self.folder.path().join("output"))?;
        let mut command = Command::new(self.program);
        command.args(arguments).current_dir(&self.folder).stdout(output).kill_on_drop(true);
        Ok(command)
    }

    /// Returns the page's `n`th `cargo run` command.
    pub(crate) fn cargo_run(&self, n: usize) -> Result<Command> {
        self.command(&self.arguments("$ cargo run -- ", n)?)
    }

    fn start(&self, n: usize) -> Result<Child> {
        Ok(self.cargo_run(n)?.spawn()?)
    }

    /// Fails unless the page shows this line of output.
    pub(crate) fn expect(&self, line: &str) -> Result<()> {
        ensure!(
            self.page.lines().any(|shown| shape(shown) == shape(line)),
            "the page does not show {line:?}"
        );
        Ok(())
    }

    /// Returns the complete lines printed so far. Fails if the page does not show one of them.
    fn output(&self) -> Result<Vec<String>> {
        let output = fs::read_to_string(self.folder.path().join("output"))?;
        let lines = output.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        lines.map(|line| self.expect(line).map(|()| line.to_owned())).collect()
    }

    /// Waits until `count` lines have been printed, and returns all lines.
    async fn lines(&self, count: usize) -> Result<Vec<String>> {
        let printed = || async { Ok(Some(self.output()?).filter(|lines| lines.len() >= count)) };
        until(format!("{count} lines of output"), READY_WITHIN, printed).await
    }
}

#[test]
fn the_readme_has_a_command_for_every_example() -> Result<()> {
    let readme = read("examples/README.md")?.replace(['`', '\n'], " ");
    for entry in fs::read_dir(Path::new(ROOT).join("examples/src/bin"))? {
        let name = entry?.file_name().to_string_lossy().replace(".rs", "");
        ensure!(readme.contains(&format!("--bin {name} ")), "examples/README.md lacks `{name}`");
    }
    Ok(())
}

/// Building each page as a separate project would take minutes, so this test compares names and versions.
#[test]
fn the_pages_list_the_dependencies_of_their_programs() -> Result<()> {
    let (ours, facade, locked) = (read("examples/Cargo.toml")?, read("Cargo.toml")?, read("Cargo.lock")?);
    let (_, dependencies) = ours.split_once("[dependencies]").context("no dependencies")?;
    let crates: Vec<&str> = dependencies.lines().filter_map(|line| line.split([' ', '.']).next()).collect();
    // The first two pages have no program. The third page's program uses an older client, and is built as a
    // separate project.
    let others = ["crashes.md", "crontab.md", "postgres-client.md"];
    for (name, page) in pages()?.into_iter().filter(|(name, _)| !others.contains(&&**name)) {
        let all = |language| blocks(&page, language).into_iter().map(|(_, code)| code).collect::<String>();
        let manifest = format!("\n{}", all("toml"));
        let code = all("rust");
        let tokens = code.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c));
        let roots = tokens.filter_map(|token| Some(token.split_once("::")?.0.replace('_', "-")));
        for used in roots.filter(|root| !root.is_empty() && crates.contains(&root.as_str())) {
            ensure!(manifest.contains(&format!("\n{used} = ")), "{name} does not list {used}");
        }
        for (listed, value) in manifest.lines().filter_map(|line| line.split_once(" = ")) {
            let mut strings = value.split('"').skip(1).step_by(2);
            let version = strings.next().context("no version or path")?;
            if listed == "election" {
                for feature in strings {
                    ensure!(facade.contains(&format!("\n{feature} = [")), "{name}: no feature {feature}");
                }
            } else {
                let entry = format!("name = \"{listed}\"\nversion = \"{version}.");
                ensure!(
                    locked.contains(&entry),
                    "{name}: {listed} {version} is not the version that is tested"
                );
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn three_sharded_workers_share_twelve_shards_and_go_on_from_the_checkpoints() -> Result<()> {
    let mut reader = Reader::of("shards.md", env!("CARGO_BIN_EXE_sharded_worker"))?;
    let addresses = [7001, 7002, 7003].map(|port| reader.lease(&format!("127.0.0.1:{port}")));
    let addresses = addresses.into_iter().collect::<Result<Vec<_>>>()?;
    let mut workers = [reader.start(0)?, reader.start(1)?, reader.start(2)?];
    reader.lines(12).await?;
    let client = election::connect(&format!("raft://{}", addresses.join(","))).await?;
    let group = election::shards::ShardGroup::new(&client, "billing", 12)?;
    let shares_are = async |expected: &[usize]| {
        until(format!("the shares {expected:?}"), READY_WITHIN, || async {
            let Ok(summary) = group.summary().await else { return Ok(None) };
            let shares: Vec<usize> = summary.members.iter().map(|member| member.shards.len()).collect();
            Ok((shares == expected).then_some(()))
        })
        .await
    };
    shares_are(&[4, 4, 4]).await?;
    end(&mut workers[2], Signal::TERM).await;
    shares_are(&[6, 6]).await?;

    until("four handovers", READY_WITHIN, || async {
        let mut stopped = HashMap::new();
        let mut handovers = 0;
        for line in reader.output()? {
            let (shard, event) = line.split_once(": ").context("no shard")?;
            if let Some(batch) = event.strip_prefix("stopping before ") {
                stopped.insert(shard.to_owned(), batch.to_owned());
            } else if event != "cleaned up"
                && let Some(batch) = stopped.remove(shard)
            {
                assert_eq!(event, format!("starting at {batch}"), "{shard}");
                handovers += 1;
            }
        }
        Ok((handovers >= 4).then_some(()))
    })
    .await
}
