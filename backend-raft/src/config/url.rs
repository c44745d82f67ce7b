//! Parses URLs such as `rafts://h1:7001,h2:7001,h3:7001?node=1&data=/var/lib/x&ca=ca.pem&cert=n1.pem&key=n1.key`.

use std::path::PathBuf;

use election_core::Result;
use election_core::backend::url;
use election_core::session_file::SessionFile;

use super::{BACKEND, Join, NodeConfig, Profile, RaftConfig, Transport, invalid};
use crate::network::TlsFiles;

/// The parameters, for the message about an unknown one.
const KNOWN: &str = "node, data, listen, join, replaces, epoch, cluster, profile, ttl, drift, margin, timeout, snapshot_every, \
                     keep_entries, ca, cert, key, plaintext, session_file";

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
    /// | `ca`, `cert`, `key` | files in PEM form, see [`TlsFiles`] | required with `rafts://` |
    /// | `plaintext` | `yes`: `raft://` beyond loopback, see [`Transport::Plaintext`] | `no` |
    ///
    /// # Errors
    /// [`Kind::InvalidConfig`](election_core::Kind::InvalidConfig), naming the parameter and what it may be.
    pub fn from_url(text: &str) -> Result<Self> {
        Self::parse(text).map_err(|error| error.backend(BACKEND))
    }

    fn parse(text: &str) -> Result<Self> {
        let (secure, rest) = match text.split_once("://") {
            Some(("raft", rest)) => (false, rest),
            Some(("rafts", rest)) => (true, rest),
            _ => return invalid(format!("{text:?} does not begin with raft:// or rafts://")),
        };
        let (members, query) = rest.split_once('?').unwrap_or((rest, ""));
        let members = members.trim_end_matches('/').split(',').filter(|member| !member.is_empty());
        let mut config = Self::new(members);
        let mut node = None;
        let mut ttl = None;
        let mut margin = None;
        let mut node_parameters = Vec::new();
        let mut transport_parameters = Vec::new();
        for parameter in url::parameters(query) {
            let (key, value) = parameter?;
            match key {
                "node" => node = Some(number(key, &value)?),
                "data" | "listen" | "snapshot_every" | "keep_entries" | "join" | "replaces" | "epoch" => {
                    node_parameters.push((key, value));
                }
                "ca" | "cert" | "key" | "plaintext" => transport_parameters.push((key, value)),
                "cluster" => config.cluster = value,
                "profile" => config = config.with_profile(profile(&value)?),
                "ttl" => ttl = Some(url::duration(key, &value)?),
                "drift" => config.session = config.session.with_drift(url::fraction(key, &value)?),
                "margin" => margin = Some(url::duration(key, &value)?),
                "timeout" => config.timeout = url::duration(key, &value)?,
                "session_file" => config.session_file = Some(SessionFile::new(value, text)?),
                other => return invalid(format!("{text:?} has the parameter {other:?}: known are {KNOWN}")),
            }
        }
        // `ttl` overrides the profile, whatever their order in the URL.
        if let Some(ttl) = ttl {
            config = config.with_ttl(ttl);
        }
        if let Some(margin) = margin {
            config.session.margin = margin;
        }
        config.node = node_config(node, node_parameters)?;
        config.transport = transport(secure, transport_parameters)?;
        config.validate()?;
        Ok(config)
    }
}

fn node_config(id: Option<u64>, parameters: Vec<(&str, String)>) -> Result<Option<NodeConfig>> {
    let Some(id) = id else {
        return match parameters.first() {
            None => Ok(None),
            Some((key, _)) => invalid(format!("{key} is given without node: give node, this member's id")),
        };
    };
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
    Ok(Some(node))
}

fn transport(secure: bool, parameters: Vec<(&str, String)>) -> Result<Transport> {
    let mut files = TlsFiles { ca: PathBuf::new(), cert: PathBuf::new(), key: PathBuf::new() };
    let mut plaintext = false;
    for (key, value) in parameters {
        match (key, value.as_str()) {
            ("plaintext", "yes") if secure => {
                return invalid(
                    "plaintext=yes is for raft://: take it out, or give raft:// for rafts://".into(),
                );
            }
            ("plaintext", "yes") => plaintext = true,
            ("plaintext", "no") => plaintext = false,
            ("plaintext", other) => return invalid(format!("plaintext is {other:?}: give yes or no")),
            (name, _) if !secure => {
                return invalid(format!("{name}= is for TLS: give rafts:// instead of raft://"));
            }
            ("ca", file) => files.ca = file.into(),
            ("cert", file) => files.cert = file.into(),
            (_, file) => files.key = file.into(),
        }
    }
    Ok(match (secure, plaintext) {
        (true, _) => Transport::Tls(files),
        (false, true) => Transport::Plaintext,
        (false, false) => Transport::Loopback,
    })
}

fn profile(value: &str) -> Result<Profile> {
    match value {
        "lan" => Ok(Profile::Lan),
        "default" => Ok(Profile::Default),
        "wan" => Ok(Profile::Wan),
        other => invalid(format!("profile is {other:?}: give lan, default or wan")),
    }
}

fn number(key: &str, value: &str) -> Result<u64> {
    url::number(key, value, "give a whole number")
}
