//! `elect check`: tests whether the COMMAND of `elect run` still leads.

use std::{env, io::ErrorKind, path::Path, time::Duration};

use anyhow::{Context, Result};
use clap::Args;
use election::clock::Instant;

use crate::{
    exit,
    options::{Global, duration},
    output,
    supervise::deadline_file,
};

/// Exits with 0 if this machine still leads, and with 1 otherwise. Call it from the COMMAND of `elect run` or
/// `elect cron`
///
/// The check compares the leadership's deadline with the clock and sends no request, so it is correct even if
/// `elect run` is paused. Call it once before each unit of work: elect check && process-next-file
#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Also exits with 1 if less than this time remains until the leadership's deadline, such as 200ms
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    at_least: Option<Duration>,
}

impl Check {
    pub(crate) fn execute(self, global: &Global) -> Result<u8> {
        let path = env::var_os(deadline_file::VARIABLE).with_context(|| {
            format!(
                "`{}` is not set: use `elect check` inside the COMMAND of `elect run` or `elect cron`",
                deadline_file::VARIABLE
            )
        })?;
        let path = Path::new(&path);
        // Read the clock after the file, so that a pause in between can only turn the answer into "not
        // leading".
        let left = match deadline_file::read(path) {
            Ok(deadline) => deadline.saturating_duration_since(Instant::now()),
            Err(error) if error.kind() == ErrorKind::NotFound => Duration::ZERO,
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        let leads = left > self.at_least.unwrap_or_default();
        if global.json {
            let token = env::var("ELECT_TOKEN").ok();
            let left_ms = left.as_millis();
            // Ignore write errors: `main` would turn a closed standard output into exit code 0, meaning
            // "leading".
            let _ = output::print(
                &serde_json::json!({ "leads": leads, "token": token, "left_ms": left_ms }).to_string(),
            );
        }
        Ok(if leads { exit::SUCCESS } else { exit::NO })
    }
}
