//! A candidate that runs in its own process, so that a test can kill it. The process is another instance of
//! the test binary.

use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use election_core::clock::Instant;
use election_raft::Config;

use super::{PATIENCE, Process, candidate};

/// The environment variable that makes the test binary run as a worker. Its value is `URL ELECTION`.
const JOB: &str = "ELECTION_WORKER";

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WorkerEvent {
    Won {
        token: u64,
    },
    /// `at` is read from the boot clock, which all processes share.
    Lost {
        at: Instant,
        why: String,
    },
}

pub(crate) struct Worker(Process);

impl Worker {
    /// Starts a process that campaigns for `election` in a loop. The test binary must have an ignored test named
    /// `a_worker` that calls [`work`].
    pub(crate) fn start(url: &str, election: &str, log: PathBuf) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args(["--exact", "a_worker", "--ignored", "--nocapture"])
            .env(JOB, format!("{url} {election}"));
        Self(Process::start(&mut command, "info", log))
    }

    /// The next event, if there is one within `timeout`.
    pub(crate) fn event(&self, timeout: Duration) -> Option<WorkerEvent> {
        loop {
            let line = match self.0.lines.recv_timeout(timeout) {
                Err(RecvTimeoutError::Disconnected) => panic!("a worker has exited"),
                line => line.ok()?,
            };
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["won", token] => return Some(WorkerEvent::Won { token: token.parse().unwrap() }),
                ["lost", at, why] => {
                    return Some(WorkerEvent::Lost {
                        at: Instant::from_nanos(at.parse().unwrap()),
                        why: why.into(),
                    });
                }
                // Output of the test harness.
                _ => {}
            }
        }
    }

    /// Waits until the worker wins the election, and returns the token.
    pub(crate) fn wins(&self) -> u64 {
        loop {
            if let WorkerEvent::Won { token } = self.event(PATIENCE).expect("timed out waiting to win") {
                return token;
            }
        }
    }

    pub(crate) fn kill(mut self) {
        self.0.kill();
    }
}

/// Campaigns until the worker process is killed.
pub(crate) async fn work() {
    let job = std::env::var(JOB).unwrap();
    let (url, election) = job.split_once(' ').unwrap();
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_writer(std::io::stderr).init();
    let coordinator = election_core::Coordinator::connect(url.parse::<Config>().unwrap()).await.unwrap();
    let elector = coordinator.elector(election).unwrap();
    loop {
        let Ok(leadership) = elector.campaign(candidate(&std::process::id().to_string())).await else {
            tokio::time::sleep(Duration::from_millis(5)).await;
            continue;
        };
        // The test harness may have left an unfinished line.
        println!("\nwon {}", leadership.token().get());
        let why = leadership.ended().await;
        println!("lost {} {why:?}", Instant::now().as_nanos());
    }
}
