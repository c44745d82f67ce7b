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

/// No other process waits for a takeover, so a short TTL would only cost leaderships on a busy machine.
const TTL: Duration = Duration::from_secs(30);

/// By name. They are shared, so that two parts of one program that connect by themselves do not both lead.
static SERVICES: Mutex<BTreeMap<String, Service>> = Mutex::new(BTreeMap::new());

/// Returns this process's service of [a URL](super#the-url), and logs the warning. The first call creates it.
impl FromStr for Service {
    type Err = Error;

    fn from_str(url: &str) -> Result<Self> {
        let (name, ttl) = SYNTAX.parse(url, |url| Ok((url.servers().join(","), url.take("ttl")?)))?;
        if !name.is_empty() && ElectionName::new(&name).is_err() {
            // Not quoted, because it may hold a password.
            return Err(Error::invalid_config(
                "memory:// has no server, port or login: give nothing after it, or a name of 1 to 128 bytes of [A-Za-z0-9._-]",
            ));
        }
        let new = Self::builder().ttl(ttl.unwrap_or(TTL)).build()?;
        new.inner.with_state(|state| state.raise_tokens(unix_micros()));
        let service = SERVICES.lock().entry(name.clone()).or_insert(new).clone();
        let first = service.timing().ttl;
        if let Some(ttl) = ttl.filter(|ttl| *ttl != first) {
            return Err(Error::invalid_config(format!(
                "ttl is {ttl:?}, but this process already uses memory://{name} with {first:?}: give that, or another name, \
                 as in memory://other"
            )));
        }
        tracing::warn!(
            "memory:// elects within this process only: every process with this URL leads, and forgets its checkpoints \
             when it exits. Run only one instance. A fence that has seen its tokens must be reset \
             before you change to another backend"
        );
        Ok(service)
    }
}
