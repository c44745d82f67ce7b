//! Runs a sequence of named steps. Shows and times each step, and prints a summary at the end.

use std::{
    env,
    io::{IsTerminal, stdout},
    time::Duration,
};

use anyhow::{Error, Result, ensure};

use crate::clock::{Stopwatch, processor_time};

/// Prints the error with its causes.
pub(crate) fn print_error(error: &Error) {
    eprintln!("\n{}: {error:#}", bold("error"));
}

/// The steps so far.
#[derive(Debug, Default)]
pub(crate) struct Steps {
    done: Vec<Step>,
}

#[derive(Debug)]
struct Step {
    name: String,
    took: Duration,
    processor: Duration,
    failure: Option<String>,
}

impl Steps {
    /// Performs one step, also after a failure: one run shows everything that is wrong.
    pub(crate) fn run(&mut self, name: &str, work: impl FnOnce() -> Result<()>) {
        println!("\n{}", bold(&format!("==> {name}")));
        let (watch, before) = (Stopwatch::start(), processor_time());
        let failure = work().err().map(|error| format!("{error:#}"));
        let (took, processor) = (watch.elapsed(), processor_time().saturating_sub(before));
        if let Some(failure) = &failure {
            println!("{}: {failure}", bold("FAILED"));
        }
        self.done.push(Step { name: name.to_owned(), took, processor, failure });
    }

    /// Performs one step, unless an earlier one has failed.
    pub(crate) fn then(&mut self, name: &str, work: impl FnOnce() -> Result<()>) {
        if !self.any_failed() {
            self.run(name, work);
        }
    }

    /// Whether a step has failed, for steps that depend on earlier ones.
    pub(crate) fn any_failed(&self) -> bool {
        self.done.iter().any(|step| step.failure.is_some())
    }

    /// Prints every step with its cost.
    pub(crate) fn finish(self) -> Result<()> {
        if self.done.is_empty() {
            return Ok(());
        }
        println!("\n  elapsed  processor");
        let row = |took: Duration, processor: Duration, text: &str| {
            println!("{:>7.1} s  {:>7.0} s  {text}", took.as_secs_f64(), processor.as_secs_f64());
        };
        for step in &self.done {
            let verdict = if step.failure.is_some() { bold("FAILED") } else { "ok".to_owned() };
            row(step.took, step.processor, &format!("{}  {verdict}", step.name));
        }
        let total = |of: fn(&Step) -> Duration| self.done.iter().map(of).sum();
        row(total(|step| step.took), total(|step| step.processor), "in all");
        let failed = self
            .done
            .into_iter()
            .filter_map(|Step { name, failure, .. }| failure.map(|failure| format!("{name}: {failure}")));
        let failed: Vec<String> = failed.collect();
        ensure!(failed.is_empty(), "{}", failed.join("\n"));
        Ok(())
    }
}

/// Bold on a terminal, plain elsewhere.
pub(crate) fn bold(text: &str) -> String {
    if stdout().is_terminal() && env::var_os("NO_COLOR").is_none() {
        format!("\x1b[1m{text}\x1b[0m")
    } else {
        text.to_owned()
    }
}
