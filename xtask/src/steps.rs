//! A run of named steps: shown while they run, timed, and summed up at the end.

use std::{
    env,
    io::{IsTerminal, stdout},
    time::Duration,
};

use anyhow::{Error, Result, ensure};

use crate::clock::Stopwatch;

/// Prints the error with its causes.
pub(crate) fn print_error(error: &Error) {
    eprintln!("\n{}: {error:#}", bold("error"));
}

/// The steps so far. A failed one does not stop the next: one run shows everything that is wrong.
#[derive(Debug, Default)]
pub(crate) struct Steps {
    done: Vec<Step>,
}

#[derive(Debug)]
struct Step {
    name: String,
    took: Duration,
    failure: Option<String>,
}

impl Steps {
    /// Performs one step.
    pub(crate) fn run(&mut self, name: &str, work: impl FnOnce() -> Result<()>) {
        println!("\n{}", bold(&format!("==> {name}")));
        let watch = Stopwatch::start();
        let failure = work().err().map(|error| format!("{error:#}"));
        let took = watch.elapsed();
        if let Some(failure) = &failure {
            println!("{}: {failure}", bold("FAILED"));
        }
        self.done.push(Step { name: name.to_owned(), took, failure });
    }

    /// Whether a step has failed, for steps that depend on earlier ones.
    pub(crate) fn any_failed(&self) -> bool {
        self.done.iter().any(|step| step.failure.is_some())
    }

    /// Prints every step with its duration.
    pub(crate) fn finish(self) -> Result<()> {
        println!();
        for step in &self.done {
            let verdict = if step.failure.is_some() { bold("FAILED") } else { "ok".to_owned() };
            println!("{:>7.1} s  {}  {verdict}", step.took.as_secs_f64(), step.name);
        }
        let total: Duration = self.done.iter().map(|step| step.took).sum();
        println!("{:>7.1} s  in all", total.as_secs_f64());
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
