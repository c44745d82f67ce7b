//! The differences between running COMMAND for `elect run` and for `elect cron`.

use election::{Checkpoint, LeadershipHandle, Result, schedule};

/// What a run of COMMAND is for: a whole leadership, or one tick.
#[derive(Clone, Copy)]
pub(crate) enum Duty<'a> {
    Leadership(&'a LeadershipHandle),
    /// One attempt at a tick. The scheduler owns the checkpoint, so COMMAND loads and saves only the cursor
    /// in it.
    Tick(&'a schedule::Run),
}

impl<'a> Duty<'a> {
    pub(super) fn leadership(self) -> &'a LeadershipHandle {
        match self {
            Self::Leadership(leadership) => leadership,
            Self::Tick(run) => run.leadership(),
        }
    }

    /// Returns the environment variables for COMMAND that are not known until it starts.
    pub(super) fn variables(self) -> Vec<(String, String)> {
        let mut variables = vec![("ELECT_TOKEN".to_owned(), self.leadership().token().get().to_string())];
        if let Self::Tick(run) = self {
            variables.push(("ELECT_TICK".to_owned(), run.time().to_owned()));
            variables.push(("ELECT_IDEMPOTENCY_KEY".to_owned(), run.key().to_owned()));
            variables.push(("ELECT_ATTEMPT".to_owned(), run.attempt().to_string()));
        }
        variables
    }

    pub(super) fn log_start(self) {
        let election = self.leadership().election().as_str();
        let token = self.leadership().token();
        match self {
            Self::Leadership(_) => {
                tracing::info!(event = "elected", election, %token, "leading: starting the command");
            }
            Self::Tick(run) => tracing::info!(
                event = "tick", election, %token, tick = %run.time(), attempt = run.attempt(),
                "starting the command"
            ),
        }
    }

    pub(super) async fn load(self) -> Result<Checkpoint> {
        match self {
            Self::Leadership(leadership) => leadership.load_checkpoint().await,
            Self::Tick(run) => {
                let mut checkpoint = run.leadership().load_checkpoint().await?;
                checkpoint.value = run.try_cursor()?;
                Ok(checkpoint.stale_if(run.cursor_may_be_stale()))
            }
        }
    }

    pub(super) async fn save(self, value: Vec<u8>) -> Result<()> {
        match self {
            Self::Leadership(leadership) => leadership.save_checkpoint(value).await,
            Self::Tick(run) => run.save_cursor(value).await,
        }
    }
}
