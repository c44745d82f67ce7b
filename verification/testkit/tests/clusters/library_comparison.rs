//! Tests `cargo xtask faults` by injecting one fault into Curator and into this library.

use std::process::Command;

use anyhow::{Result, ensure};
use testkit::{
    WorkDir,
    need::{self, Tool},
};

/// Curator's latch rechecks its record only when its connection state changes.
#[test]
fn the_table_shows_which_library_misses_a_deleted_record() -> Result<()> {
    need::require(Tool::Curator)?;
    need::require(Tool::Namespaces)?;
    let folder = WorkDir::new("faults-")?;
    let mut command = Command::new(env!("CARGO_BIN_EXE_testkit-faults"));
    command.args([
        "--trials",
        "1",
        "--fault",
        "delete-leader",
        "--library",
        "curator",
        "--library",
        "ours-zk",
    ]);
    let output = command.arg("--results").arg(folder.path().join("trials.jsonl")).output()?;
    let said = [output.stdout, output.stderr].concat();
    let said = String::from_utf8_lossy(&said);
    ensure!(output.status.success(), "{said}");
    let row = said.lines().find(|line| line.starts_with("| Leader's record deleted")).unwrap_or_default();
    ensure!(row.contains("| **1 of 1**, over 10 s | ") && row.matches("over 10 s").count() == 1, "{said}");
    Ok(())
}
