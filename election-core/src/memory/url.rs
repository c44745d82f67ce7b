//! `memory://`: the services that a process reaches by URL.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use super::service::Service;
use crate::backend::url::Syntax;
use crate::candidate::ElectionName;
use crate::clock::unix_micros;
use crate::error::{Error, ErrorExt, Result};
use crate::util::mutex::Mutex;

const SYNTAX: Syntax = Syntax::new("memory", &["memory"]);

/// The default TTL. No other process waits for a failover, so a short TTL has no benefit, and could lose the
/// leadership on a busy machine.
const TTL: Duration = Duration::from_secs(30);

/// The services of this process, by name. They are shared, so that two components that connect independently
/// do not both lead.
static SERVICES: Mutex<BTreeMap<String, Service>> = Mutex::new(BTreeMap::new());

/// Returns the process-wide service for [a URL](super#the-url), creating it on first use. Logs a warning that
/// every process with this URL leads.
impl FromStr for Service {
    type Err = Error;

    fn from_str(url: &str) -> Result<Self> {
        let (name, ttl) = SYNTAX.parse(url, |url| Ok((url.servers().join(","), url.take("ttl")?)))?;
        if !name.is_empty() && ElectionName::new(&name).is_err() {
            // Do not quote the name in the message, because it may contain a password.
            return Err(Error::invalid_config(
                "`memory://` has no server, port or login: use `memory://` alone, or `memory://NAME` with a name of 1 to 128 \
                 bytes of `[A-Za-z0-9._-]`",
            ));
        }
        let new = Self::builder().ttl(ttl.unwrap_or(TTL)).build()?;
        new.inner.with_state(|state| state.raise_tokens(unix_micros()));
        let service = SERVICES.lock().entry(name.clone()).or_insert(new).clone();
        let first = service.timing().ttl;
        if let Some(ttl) = ttl.filter(|ttl| *ttl != first) {
            return Err(Error::invalid_config(format!(
                "`ttl` is {ttl:?}, but this process already uses memory://{name} with a TTL of {first:?}: set the same `ttl`, \
                 or use another name, such as `memory://other`"
            )));
        }
        tracing::warn!(
            "`memory://` elects within this process only: every process with this URL leads, and forgets its checkpoints \
             when it exits. Run only one instance. Before you switch to another backend, reset every fence \
             that has seen this backend's tokens"
        );
        Ok(service)
    }
}
