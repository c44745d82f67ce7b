//! `elect check`: whether the COMMAND of `elect run` still leads.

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

/// Inside the COMMAND of `elect run` or `elect cron`: exits with 0 if it still leads, and with 1 if not
///
/// It compares the deadline with the clock and sends no request, so it is right even if `elect run` is paused. Call it
/// before each action: elect check && send-invoices
#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Also exits with 1 unless the leadership lasts at least this much longer, such as 200ms
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    at_least: Option<Duration>,
}

impl Check {
    pub(crate) fn execute(self, global: &Global) -> Result<u8> {
        let path = env::var_os(deadline_file::VARIABLE).with_context(|| {
            format!(
                "{} is not set: use `elect check` inside the COMMAND of `elect run` or `elect cron`",
                deadline_file::VARIABLE
            )
        })?;
        let path = Path::new(&path);
        // The clock is read after the file: a pause in between can only make the answer no.
        let left = match deadline_file::read(path) {
            Ok(deadline) => deadline.saturating_duration_since(Instant::now()),
            Err(error) if error.kind() == ErrorKind::NotFound => Duration::ZERO,
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        let leads = left > self.at_least.unwrap_or_default();
        if global.json {
            let token = env::var("ELECT_TOKEN").ok();
            let left_ms = left.as_millis();
            // A closed output must not turn a no into success.
            let _ = output::print(
                &serde_json::json!({ "leads": leads, "token": token, "left_ms": left_ms }).to_string(),
            );
        }
        Ok(if leads { exit::SUCCESS } else { exit::NO })
    }
}
