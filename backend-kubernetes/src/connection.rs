//! [`Connection`]: the client for the next request, which is replaced after a failure.
//!
//! A new client reads the credentials again. It also has none of the old one's pooled connections, each of which would cost
//! another timeout if their server is cut off. But a credential plugin can be slow or down, so the old one serves meanwhile.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{ErrorExt, Mutex, log_due};
use election_core::clock::rounded;
use election_core::{Error, ErrorKind, Result};
use futures::future::{BoxFuture, FutureExt, Shared};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};

use crate::client::{Client, Opener};
use crate::config::Config;
#[cfg(feature = "url")]
use crate::connector::Connector;
use crate::error::error;

pub(crate) struct Connection {
    source: Source,
    timeout: Duration,
    /// How long requests wait for a new client before they use the old one.
    grace: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The generation of the client to use: the number of failures so far.
    wanted: usize,
    /// The last client and its generation, unless it was rejected.
    current: Option<(usize, Client)>,
    /// The latest attempt to open the wanted client.
    attempt: Option<Attempt>,
}

/// It outlives its request, and also the start of the next attempt. The first to succeed counts.
#[derive(Clone)]
struct Attempt {
    began: Instant,
    /// The time until the next may start. It doubles while attempts hang, because each keeps a thread.
    pause: Duration,
    outcome: Shared<BoxFuture<'static, Result<(usize, Client)>>>,
}

enum Source {
    Application(Opener),
    #[cfg(feature = "url")]
    Url(Box<Connector>),
}

impl Connection {
    /// Returns the connection and its default namespace. This sends no request.
    pub(crate) fn new(config: &Config) -> Result<(Self, String)> {
        let (source, namespace) = match config.client.clone() {
            Some((opener, namespace)) => (Source::Application(opener), namespace),
            #[cfg(feature = "url")]
            None => Connector::new(config)
                .map(|(connector, namespace)| (Source::Url(connector.into()), namespace))?,
            #[cfg(not(feature = "url"))]
            None => {
                return Err(crate::error::invalid(
                    "there is no client: give yours to Config::with_client, or enable the feature \"kubernetes\" of the \
                 crate `election`",
                ));
            }
        };
        let timeout = config.session.timeout;
        let grace = timeout.min(config.timing().attempt_timeout);
        Ok((Self { source, timeout, grace, state: Mutex::default() }, namespace))
    }

    /// Returns a client and its generation.
    pub(crate) async fn client(self: &Arc<Self>) -> Result<(usize, Client)> {
        let (wanted, old, attempt) = {
            let mut state = self.state.lock();
            match state.current.clone() {
                Some(current) if current.0 == state.wanted => return Ok(current),
                old => (state.wanted, old, self.attempt(&mut state)),
            }
        };
        match old {
            // The first has no timeout, because a plugin may wait for its user to log in.
            None if wanted == 0 => attempt.outcome.await,
            None => timeout(self.timeout, attempt.outcome).await.map_err(|_| late(self.timeout))?,
            Some(old) => {
                let opened = timeout_at(attempt.began + self.grace, attempt.outcome).await;
                opened.unwrap_or_else(|_| Err(late(self.grace))).or_else(|error| {
                    if log_due(&error.reason()) {
                        tracing::warn!(%error, "going on with the previous client");
                    }
                    Ok(old)
                })
            }
        }
    }

    /// Makes later requests use a new client, unless the one of this generation was already replaced.
    pub(crate) fn replace(&self, generation: usize) {
        let mut state = self.state.lock();
        state.wanted = state.wanted.max(generation + 1);
    }

    /// The same for a client that is of no use meanwhile.
    pub(crate) fn discard(&self, generation: usize) {
        self.replace(generation);
        self.state.lock().current.take_if(|current| current.0 == generation);
    }

    /// Returns the latest attempt, after starting one if that is due.
    fn attempt(self: &Arc<Self>, state: &mut State) -> Attempt {
        let mut pause = self.timeout;
        if let Some(last) = &state.attempt {
            let is_running = last.outcome.peek().is_none();
            if last.began.elapsed() < last.pause && (is_running || state.current.is_some()) {
                return last.clone();
            }
            if is_running {
                pause = last.pause * 2;
            }
        }
        let outcome = self.clone().open(state.wanted).boxed().shared();
        tokio::spawn(outcome.clone());
        state.attempt.insert(Attempt { began: Instant::now(), pause, outcome }).clone()
    }

    async fn open(self: Arc<Self>, generation: usize) -> Result<(usize, Client)> {
        let opener = match &self.source {
            Source::Application(opener) => opener.clone(),
            #[cfg(feature = "url")]
            Source::Url(connector) => timeout(self.timeout, connector.opener(generation))
                .await
                .map_err(|_| late(self.timeout))??,
        };
        let kind = if generation == 0 { ErrorKind::InvalidConfig } else { ErrorKind::Unavailable };
        let opened = spawn_blocking(move || opener.open()).await;
        let client = opened.unwrap_or_else(|cause| Err(cause.to_string())).map_err(|why| error(kind, why))?;
        let mut state = self.state.lock();
        if state.wanted == generation && state.attempt.take().is_some() {
            state.current = Some((generation, client.clone()));
        }
        Ok((generation, client))
    }
}

fn late(limit: Duration) -> Error {
    error(
        ErrorKind::Timeout,
        format!("no credentials within {:?}: check their callback or plugin", rounded(limit)),
    )
}
