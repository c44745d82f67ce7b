//! [`Connection`]: where the next request gets its client.

use election_core::Result;

use crate::client::Client;
use crate::config::Config;
#[cfg(feature = "url")]
use crate::connector::Connector;

pub(crate) enum Connection {
    /// The application's own client, which is never replaced.
    Given(Client),
    #[cfg(feature = "url")]
    Own(Box<Connector>),
}

impl Connection {
    /// Returns the connection and its default namespace. This sends no request.
    pub(crate) fn new(config: &Config) -> Result<(Self, String)> {
        match config.client.clone() {
            Some((client, namespace)) => Ok((Self::Given(client), namespace)),
            #[cfg(feature = "url")]
            None => {
                Connector::new(config).map(|(connector, namespace)| (Self::Own(connector.into()), namespace))
            }
            #[cfg(not(feature = "url"))]
            None => Err(crate::error::invalid(
                "there is no client: give yours to Config::with_client, or enable the feature \"kubernetes\" of the crate \
                 `election`",
            )),
        }
    }

    /// Returns the client and its generation.
    pub(crate) async fn client(&self) -> Result<(usize, Client)> {
        match self {
            Self::Given(client) => Ok((0, client.clone())),
            #[cfg(feature = "url")]
            Self::Own(connector) => connector.client().await,
        }
    }

    /// Makes later requests use a new client, unless the one of this generation was already replaced.
    pub(crate) fn replace(&self, generation: usize) {
        match self {
            Self::Given(_) => _ = generation,
            #[cfg(feature = "url")]
            Self::Own(connector) => connector.replace(generation),
        }
    }
}
