//! [`Connection`]: the client for the next request, which is replaced after a failure.
//!
//! A new client reads the credentials again. It also starts without the old client's pooled connections, each of
//! which would cost another timeout if its server is unreachable. But a credential plugin can be slow or down, so
//! requests use the old client until the new one is ready.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{ErrorExt, Mutex, should_log};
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
    /// The generation (sequence number) of the client to use. It increases whenever a failure calls for a new
    /// client.
    wanted: usize,
    /// The most recently opened client and its generation. `None` if there is none yet, or if `discard` has
    /// dropped that client.
    current: Option<(usize, Client)>,
    /// The latest attempt to open the wanted client.
    attempt: Option<Attempt>,
}

/// An attempt to open a client. It keeps running after its request has ended, and after the next attempt has
/// started. The first attempt to succeed provides the client.
#[derive(Clone)]
struct Attempt {
    began: Instant,
    /// The delay before the next attempt may start. The delay doubles if the previous attempt is still
    /// running, because each hung attempt occupies a thread.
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
                    "no client is configured: pass one to `Config::with_client`, or enable the `kubernetes` feature of \
                 the `election` crate",
                ));
            }
        };
        let timeout = config.session.timeout;
        let grace = timeout.min(config.timing().attempt_timeout);
        Ok((Self { source, timeout, grace, state: Mutex::default() }, namespace))
    }

    /// Returns a client and its generation, which identifies the client to `replace` and `discard` after a
    /// failure.
    pub(crate) async fn client(self: &Arc<Self>) -> Result<(usize, Client)> {
        let (wanted, old, attempt) = {
            let mut state = self.state.lock();
            match state.current.clone() {
                Some(current) if current.0 == state.wanted => return Ok(current),
                old => (state.wanted, old, self.attempt(&mut state)),
            }
        };
        match old {
            // Opening the first client has no timeout, because a credential plugin may wait for the user to log in.
            None if wanted == 0 => attempt.outcome.await,
            None => timeout(self.timeout, attempt.outcome).await.map_err(|_| late(self.timeout))?,
            Some(old) => {
                let opened = timeout_at(attempt.began + self.grace, attempt.outcome).await;
                opened.unwrap_or_else(|_| Err(late(self.grace))).or_else(|error| {
                    if should_log(&error.reason()) {
                        tracing::warn!(%error, "cannot create a new Kubernetes client, continuing with the previous one");
                    }
                    Ok(old)
                })
            }
        }
    }

    /// Makes later requests use a new client, because the client with the sequence number `generation` has
    /// failed. Does nothing if that client has already been replaced.
    pub(crate) fn replace(&self, generation: usize) {
        let mut state = self.state.lock();
        state.wanted = state.wanted.max(generation + 1);
    }

    /// Returns the generation of the client that is in use.
    pub(crate) fn generation(&self) -> Option<usize> {
        self.state.lock().current.as_ref().map(|(generation, _)| *generation)
    }

    /// Like `replace`, but also stops using the old client while the new one is being opened.
    pub(crate) fn discard(&self, generation: usize) {
        self.replace(generation);
        self.state.lock().current.take_if(|current| current.0 == generation);
    }

    /// Starts a new attempt to open a client if one is due, and returns the latest attempt.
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
        format!("no credentials within {:?}: check the credential callback or plugin", rounded(limit)),
    )
}
