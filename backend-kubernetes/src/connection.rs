//! [`Connection`]: the client for the next request, which is replaced after a failure.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use election_core::clock::rounded;
use election_core::{Kind, Result};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::client::{Client, Opener};
use crate::config::Config;
#[cfg(feature = "url")]
use crate::connector::Connector;
use crate::error::error;

pub(crate) struct Connection {
    source: Source,
    timeout: Duration,
    /// The generation of the client to use: the number of failures so far.
    wanted: AtomicUsize,
    /// The last client, and its generation.
    current: Mutex<Option<(usize, Client)>>,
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
        Ok((Self { source, timeout, wanted: 0.into(), current: Mutex::default() }, namespace))
    }

    /// Returns the client and its generation.
    pub(crate) async fn client(&self) -> Result<(usize, Client)> {
        let late = |_| {
            let why =
                format!("no credentials within {:?}: check their callback or plugin", rounded(self.timeout));
            error(Kind::Timeout, why)
        };
        let mut current = timeout(self.timeout, self.current.lock()).await.map_err(late)?;
        let wanted = self.wanted.load(Ordering::Relaxed);
        let kind = match &*current {
            Some((generation, client)) if *generation == wanted => return Ok((wanted, client.clone())),
            Some(_) => Kind::Unavailable,
            None => Kind::InvalidConfig,
        };
        let opener = match &self.source {
            Source::Application(opener) => opener.clone(),
            #[cfg(feature = "url")]
            Source::Url(connector) => {
                timeout(self.timeout, connector.opener(wanted)).await.map_err(late)??
            }
        };
        // No timeout: a slow credential plugin would never finish.
        let opened = spawn_blocking(move || opener.open()).await;
        let client = opened.unwrap_or_else(|cause| Err(cause.to_string())).map_err(|why| error(kind, why))?;
        Ok(current.insert((wanted, client)).clone())
    }

    /// Makes later requests use a new client, unless the one of this generation was already replaced.
    ///
    /// The new one reads the credentials again. It also has none of the old one's pooled connections, each of which would
    /// cost another timeout if their server is cut off.
    pub(crate) fn replace(&self, generation: usize) {
        self.wanted.fetch_max(generation + 1, Ordering::Relaxed);
    }
}
