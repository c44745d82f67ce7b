//! [`Address`]: a server's `host:port`.

use std::fmt;
use std::net::Ipv6Addr;

use super::Syntax;
use crate::error::{Error, ErrorExt, Result};

/// The address of a server. It is displayed as `host:port`, with an IPv6 address in brackets.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Address {
    /// A name, an IP address without brackets, or the path of a Unix socket.
    pub host: String,
    /// The port, which is never 0.
    pub port: u16,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

impl Syntax {
    /// Parses the servers of a configuration.
    ///
    /// # Errors
    /// As [`address`](Self::address). Also fails if `servers` is empty.
    pub fn addresses(&self, servers: &[String]) -> Result<Vec<Address>> {
        if servers.is_empty() {
            let why = format!(
                "no server is specified: list the servers, as in {}://host1:port,host2:port",
                self.schemes[0]
            );
            return Err(Error::invalid_config(why));
        }
        servers.iter().map(|server| self.address(server)).collect()
    }

    /// Parses `host:port` or `[IPv6 address]:port`. The port may be left out if there is a default.
    ///
    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig). The message omits everything after the first `:`
    /// or `@`, because that text may be a password, for example if the URL lacks its `@`.
    pub fn address(&self, text: &str) -> Result<Address> {
        let invalid = |why: &str| {
            let start = text.split_inclusive([':', '@']).next().unwrap_or_default();
            let dots = if start.len() < text.len() { "…" } else { "" };
            Error::invalid_config(format!(
                "the server \"{}{dots}\" {why}: expected host:port or [IPv6 address]:port, with commas between servers",
                start.escape_debug()
            ))
        };
        let (host, port) = match text.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host, Some(port)),
            _ => (text, None),
        };
        let is_ipv6 =
            |host: &str| host.split('%').next().is_some_and(|host| host.parse::<Ipv6Addr>().is_ok());
        let is_name = |host: &str| {
            !host.is_empty()
                && host.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_'))
        };
        let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(inner) if is_ipv6(inner) => inner,
            // Accept an IPv6 address without brackets only if the port is required: the last colon then
            // always begins the port.
            None if is_name(host) || self.default_port.is_none() && is_ipv6(host) => host,
            None if self.has_sockets && host.starts_with('/') => host,
            _ => return Err(invalid("has an invalid host")),
        };
        let port = match port {
            Some(port) => {
                port.parse().ok().filter(|port| *port != 0).ok_or_else(|| invalid("has an invalid port"))
            }
            None => self.default_port.ok_or_else(|| invalid("has no port")),
        };
        Ok(Address { host: host.into(), port: port? })
    }
}
