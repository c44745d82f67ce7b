//! [`GroupUrl`]: the part of a URL that every embedded backend understands.

use std::path::PathBuf;
use std::time::Duration;

use election_core::backend::url;
use election_core::session_file::SessionFile;
use election_core::{Result, Timing};

use crate::config::{Schemes, Transport, invalid, session_timing};
use crate::network::TlsFiles;
use crate::state_machine::NodeId;

/// A parsed `SCHEME://HOST:PORT,…?PARAMETERS`. It is not validated yet.
#[derive(Debug, Default)]
pub struct GroupUrl<'a> {
    /// The addresses.
    pub members: Vec<String>,
    /// `node`.
    pub node: Option<NodeId>,
    /// `cluster`.
    pub cluster: Option<String>,
    /// `timeout`.
    pub timeout: Option<Duration>,
    /// `session_file`.
    pub session_file: Option<SessionFile>,
    /// From the scheme, `ca`, `cert`, `key` and `plaintext`.
    pub transport: Transport,
    /// The backend's parameters that describe a member.
    pub of_member: Vec<(&'a str, String)>,
    /// The remaining parameters, which the backend must read or refuse.
    pub others: Vec<(&'a str, String)>,
    ttl: Option<Duration>,
    drift: Option<f64>,
    margin: Option<Duration>,
}

impl<'a> GroupUrl<'a> {
    /// Parses a URL. The parameters in `member_only` are refused without `node`.
    pub fn parse(text: &'a str, schemes: Schemes, member_only: &[&str]) -> Result<Self> {
        let Schemes { plain, tls } = schemes;
        let (secure, rest) = match text.split_once("://") {
            Some((scheme, rest)) if scheme == plain || scheme == tls => (scheme == tls, rest),
            _ => return invalid(format!("{text:?} does not begin with {plain}:// or {tls}://")),
        };
        let (members, query) = rest.split_once('?').unwrap_or((rest, ""));
        let members = members.trim_end_matches('/').split(',').filter(|member| !member.is_empty());
        let mut read = Self { members: members.map(Into::into).collect(), ..Self::default() };
        let mut transport_parameters = Vec::new();
        for parameter in url::parameters(query) {
            let (key, value) = parameter?;
            match key {
                "node" => read.node = Some(number(key, &value)?),
                "ca" | "cert" | "key" | "plaintext" => transport_parameters.push((key, value)),
                "cluster" => read.cluster = Some(value),
                "ttl" => read.ttl = Some(url::duration(key, &value)?),
                "drift" => read.drift = Some(url::fraction(key, &value)?),
                "margin" => read.margin = Some(url::duration(key, &value)?),
                "timeout" => read.timeout = Some(url::duration(key, &value)?),
                "session_file" => read.session_file = Some(SessionFile::new(value, text)?),
                _ if member_only.contains(&key) => read.of_member.push((key, value)),
                _ => read.others.push((key, value)),
            }
        }
        if let (None, Some((key, _))) = (read.node, read.of_member.first()) {
            return invalid(format!("{key} is given without node: give node, this member's id"));
        }
        read.transport = transport(schemes, secure, transport_parameters)?;
        Ok(read)
    }

    /// The session timings from `ttl`, `drift` and `margin`.
    pub fn session(&self, default_ttl: Duration) -> Timing {
        let timing = session_timing(self.ttl.unwrap_or(default_ttl));
        let timing = timing.with_drift(self.drift.unwrap_or(timing.drift));
        Timing { margin: self.margin.unwrap_or(timing.margin), ..timing }
    }
}

fn transport(
    Schemes { plain, tls }: Schemes,
    secure: bool,
    parameters: Vec<(&str, String)>,
) -> Result<Transport> {
    let mut files = TlsFiles { ca: PathBuf::new(), cert: PathBuf::new(), key: PathBuf::new() };
    let mut plaintext = false;
    for (key, value) in parameters {
        match (key, value.as_str()) {
            ("plaintext", "yes") if secure => {
                return invalid(format!(
                    "plaintext=yes is for {plain}://: take it out, or give {plain}:// for {tls}://"
                ));
            }
            ("plaintext", "yes") => plaintext = true,
            ("plaintext", "no") => plaintext = false,
            ("plaintext", other) => return invalid(format!("plaintext is {other:?}: give yes or no")),
            (name, _) if !secure => {
                return invalid(format!("{name}= is for TLS: give {tls}:// instead of {plain}://"));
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

/// Parses the value of the parameter `key`.
pub fn number(key: &str, value: &str) -> Result<u64> {
    url::number(key, value, "give a whole number")
}
