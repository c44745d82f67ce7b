//! Parses URLs such as `rafts://h1:7001,h2:7001,h3:7001?node=1&data=/var/lib/x&ca=ca.pem&cert=n1.pem&key=n1.key`.

use std::path::PathBuf;

use election_core::Result;
use election_embedded::url::{GroupUrl, number};

use super::{BACKEND, Join, NodeConfig, Profile, RaftConfig, SCHEMES, invalid};

/// The parameters, for the message about an unknown one.
const KNOWN: &str = "node, data, listen, join, replaces, epoch, cluster, profile, ttl, drift, margin, timeout, snapshot_every, \
                     keep_entries, ca, cert, key, plaintext, session_file";

/// The parameters that need `node`.
const MEMBER_ONLY: [&str; 7] =
    ["data", "listen", "snapshot_every", "keep_entries", "join", "replaces", "epoch"];

impl RaftConfig {
    /// Reads `rafts://HOST:PORT,…` (TLS) or `raft://HOST:PORT,…` (not encrypted) with these parameters:
    ///
    /// | parameter | meaning | default |
    /// | --- | --- | --- |
    /// | `node` | id of this process's member: its position in the list, from 1, or 4 for `4@h4:7001` | none: a client |
    /// | `data` | that member's data directory | required with `node` |
    /// | `listen` | where it listens | its address in the list |
    /// | `join` | `yes`: it asks to join an existing group; `wait`: an administrator adds it; see [`Join`] | `no` |
    /// | `replaces` | with `join=yes`: the id of the member to replace | none |
    /// | `epoch` | how many times the group was formed again after losing its data, see [`NodeConfig::epoch`] | `0` |
    /// | `cluster` | the group's name | `election` |
    /// | `profile` | `lan`, `default` or `wan`, see [`Profile`] | `default` |
    /// | `ttl` | the session's TTL: `400ms`, `5s` | the profile's |
    /// | `drift` | how much slower our clock may run than the members', as a fraction | `0.01` |
    /// | `margin` | also taken off a session's validity, to leave time to act after a check | a hundredth of the TTL |
    /// | `timeout` | how long connecting waits for the group before it continues in the background | `5s` |
    /// | `session_file` | see [`RaftConfig::session_file`] | none |
    /// | `snapshot_every`, `keep_entries` | see [`NodeConfig`] | 10000, 1000 |
    /// | `ca`, `cert`, `key` | files in PEM form, see [`TlsFiles`](crate::TlsFiles) | required with `rafts://` |
    /// | `plaintext` | `yes`: `raft://` beyond loopback, see [`Transport::Plaintext`](crate::Transport::Plaintext) | `no` |
    ///
    /// # Errors
    /// [`Kind::InvalidConfig`](election_core::Kind::InvalidConfig), naming the parameter and what it may be.
    pub fn from_url(text: &str) -> Result<Self> {
        Self::parse(text).map_err(|error| error.with_backend(BACKEND))
    }

    fn parse(text: &str) -> Result<Self> {
        let url = GroupUrl::parse(text, SCHEMES, &MEMBER_ONLY)?;
        let mut config = Self::new(&url.members);
        for (key, value) in &url.others {
            match *key {
                "profile" => config = config.with_profile(profile(value)?),
                other => return invalid(format!("{text:?} has the parameter {other:?}: known are {KNOWN}")),
            }
        }
        // `ttl` overrides the profile, whatever their order in the URL.
        config.session = url.session(config.session.ttl);
        config.cluster = url.cluster.unwrap_or(config.cluster);
        config.timeout = url.timeout.unwrap_or(config.timeout);
        config.node = url.node.map(|id| node_config(id, url.of_member)).transpose()?;
        config.transport = url.transport;
        config.session_file = url.session_file;
        config.validate()?;
        Ok(config)
    }
}

fn node_config(id: u64, parameters: Vec<(&str, String)>) -> Result<NodeConfig> {
    let mut node = NodeConfig::new(id, PathBuf::new());
    let mut replaces = None;
    for (key, value) in parameters {
        match key {
            "data" => node.data = value.into(),
            "listen" => node.listen = Some(value),
            "replaces" => replaces = Some(number(key, &value)?),
            "join" => {
                node.join = match value.as_str() {
                    "no" => Join::Form,
                    "yes" => Join::Ask,
                    "wait" => Join::Wait,
                    other => return invalid(format!("join is {other:?}: give yes, wait or no")),
                }
            }
            "epoch" => node.epoch = number(key, &value)?,
            "snapshot_every" => node.snapshot_every = number(key, &value)?,
            _ => node.keep_entries = number(key, &value)?,
        }
    }
    match (replaces, node.join) {
        (None, _) => {}
        (Some(old), Join::Ask) => node.join = Join::Replace(old),
        (Some(old), _) => {
            return invalid(format!("replaces is {old} without join=yes: give both, or neither"));
        }
    }
    Ok(node)
}

fn profile(value: &str) -> Result<Profile> {
    match value {
        "lan" => Ok(Profile::Lan),
        "default" => Ok(Profile::Default),
        "wan" => Ok(Profile::Wan),
        other => invalid(format!("profile is {other:?}: give lan, default or wan")),
    }
}
