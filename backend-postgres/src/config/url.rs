//! Parses a [`Config`] from a URL, and validates the settings for the library's built-in client.

use std::net::IpAddr;
use std::str::FromStr;

use election_core::backend::TlsOptionsExt;
use election_core::backend::url::Url;
use election_core::{Credential, Error, Result, TlsOptions};
use serde::{Deserialize, Deserializer};

use super::Config;
use crate::error::invalid;
use crate::libpq::{Parameters, SYNTAX};
use crate::passfile;
use crate::tls::Tls;

/// The libpq settings that have no public field in [`Config`].
#[derive(Debug, Clone, Default)]
pub(crate) struct Libpq {
    pub(crate) tls: Tls,
    pub(crate) passfile: Option<Credential>,
    /// Either empty, or one entry per server.
    pub(crate) hostaddrs: Vec<Option<IpAddr>>,
    /// This field and `ignored` are kept for the warnings that are logged when connecting.
    pub(crate) location_outside_url: Vec<String>,
    pub(crate) ignored: Vec<String>,
}

impl FromStr for Config {
    type Err = Error;

    fn from_str(url: &str) -> Result<Self> {
        SYNTAX.parse(url, Self::read)
    }
}

impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        SYNTAX.deserialize(deserializer)
    }
}

impl Config {
    fn read(url: &mut Url<'_>) -> Result<Self> {
        let mut config = Self { max_ttl: url.take("max_ttl")?, poll: url.take("poll")?, ..Self::default() };
        url.read_session(&mut config.session)?;
        let schema: Option<String> = url.take("schema")?;
        url.read("create", &mut config.create)?;
        config.preferred_ttl = url.take("preferred_ttl")?;
        url.read("check_address", &mut config.check_address)?;
        config.listen = url.take("listen")?;
        config.read_connection(url)?;
        if let (Some(_), Some(other)) = (&schema, config.libpq.ignored.first()) {
            return Err(invalid(format!(
                "the URL has both `schema` and another tool's parameter `{other}`: remove Prisma's `schema`, because here \
                 it selects where elections are stored. If you did mean `schema` for the elections, remove `{other}`"
            )));
        }
        config.schema = schema.unwrap_or(config.schema);
        url.defer(config.validate());
        Ok(config)
    }

    /// Reads the connection settings, and consumes all remaining parameters of `url`.
    fn read_connection(&mut self, url: &mut Url<'_>) -> Result<()> {
        let password_file: Option<Credential> = url.take("password_file")?;
        let files = url.tls()?.unwrap_or_default();
        let parameters = Parameters::read(url)?;
        if password_file.is_some() && parameters.is_in_url("password") {
            return Err(invalid("both `password` and `password_file` are set: remove one of them"));
        }
        self.servers = parameters.servers()?;
        self.user = parameters.get("user").map(Into::into);
        self.password = password_file.or_else(|| parameters.get("password").map(Credential::new));
        self.connection = parameters.connection()?;
        let has_ca = files.ca.is_some();
        self.libpq = Libpq {
            tls: Tls::read(&parameters, files)?,
            passfile: self.password.is_none().then(|| passfile::find(&parameters)).flatten(),
            hostaddrs: parameters.addresses()?,
            location_outside_url: parameters.location_outside_url(),
            ignored: parameters.ignored,
        };
        self.tls = has_ca.then(|| self.libpq.tls.files.clone());
        Ok(())
    }

    pub(super) fn validate_connection(&self) -> Result<()> {
        self.servers.iter().try_for_each(|server| SYNTAX.address(server).map(drop))?;
        self.tls.iter().try_for_each(TlsOptions::validate)?;
        let (hostaddrs, servers) = (self.libpq.hostaddrs.len(), self.servers.len());
        if hostaddrs != 0 && hostaddrs != servers {
            return Err(invalid(format!(
                "`hostaddr` has {hostaddrs} addresses for {servers} hosts: specify one address per host"
            )));
        }
        let connection = &self.connection;
        if connection.get_hosts().len() + connection.get_hostaddrs().len() + connection.get_ports().len() > 0
        {
            return Err(invalid(
                "`connection` must not have a host, hostaddr or port: list the servers in `servers` as `host:port`",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
