//! [`Parameters`]: libpq's and sqlx's connection parameters.
//!
//! They are read from the URL, a service file and the environment, in that order of precedence.

use std::collections::BTreeMap;
use std::env::{self, VarError};
use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::PathBuf;

use election_core::backend::url::{Syntax, Url, decode, encode};
use election_core::{Error, Result};

use crate::error::{BACKEND, invalid};

/// The URL syntax. It allows sockets only on Unix, because tokio-postgres has no Unix sockets on Windows.
pub(crate) const SYNTAX: Syntax = {
    let syntax = Syntax::new(BACKEND, &["postgres", "postgresql"]).with_default_port(5432).with_login();
    if cfg!(unix) { syntax.with_sockets() } else { syntax }
};

/// The default host. On Linux it matches the distributions' packages, and elsewhere upstream PostgreSQL.
pub(crate) const DEFAULT_HOST: &str = if cfg!(target_os = "linux") {
    "/var/run/postgresql"
} else if cfg!(unix) {
    "/tmp"
} else {
    "localhost"
};

/// How a connection parameter is handled.
#[derive(Clone, Copy)]
enum Use {
    /// This crate reads it.
    Read,
    /// tokio-postgres reads it, under this name.
    Passed(&'static str),
    /// It is ignored. It either has no effect on an election, or matters only to a login method that fails anyway.
    Ignored,
    /// Only these values are accepted, because this crate always behaves as they specify. The string says why
    /// others are not.
    Only(&'static [&'static str], &'static str),
}

/// Each parameter's name, its environment variable (or `""`), and how it is handled.
const PARAMETERS: &[(&str, &str, Use)] = &[
    ("host", "PGHOST", Use::Read),
    ("hostaddr", "PGHOSTADDR", Use::Read),
    ("port", "PGPORT", Use::Read),
    ("user", "PGUSER", Use::Read),
    ("password", "PGPASSWORD", Use::Read),
    ("passfile", "PGPASSFILE", Use::Read),
    ("service", "PGSERVICE", Use::Read),
    ("fallback_application_name", "", Use::Read),
    ("sslmode", "PGSSLMODE", Use::Read),
    ("requiressl", "PGREQUIRESSL", Use::Read),
    ("sslrootcert", "PGSSLROOTCERT", Use::Read),
    ("sslcert", "PGSSLCERT", Use::Read),
    ("sslkey", "PGSSLKEY", Use::Read),
    ("sslcertmode", "PGSSLCERTMODE", Use::Read),
    ("sslcrl", "PGSSLCRL", Use::Read),
    ("sslcrldir", "PGSSLCRLDIR", Use::Read),
    ("sslsni", "PGSSLSNI", Use::Read),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION", Use::Read),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", Use::Read),
    ("dbname", "PGDATABASE", Use::Passed("dbname")),
    ("options", "PGOPTIONS", Use::Passed("options")),
    ("application_name", "PGAPPNAME", Use::Passed("application_name")),
    ("channel_binding", "PGCHANNELBINDING", Use::Passed("channel_binding")),
    ("sslnegotiation", "PGSSLNEGOTIATION", Use::Passed("sslnegotiation")),
    ("connect_timeout", "PGCONNECT_TIMEOUT", Use::Passed("connect_timeout")),
    ("tcp_user_timeout", "", Use::Passed("tcp_user_timeout")),
    ("keepalives", "", Use::Passed("keepalives")),
    ("keepalives_idle", "", Use::Passed("keepalives_idle")),
    ("keepalives_interval", "", Use::Passed("keepalives_interval")),
    ("keepalives_count", "", Use::Passed("keepalives_retries")),
    ("keepalives_retries", "", Use::Passed("keepalives_retries")),
    ("load_balance_hosts", "PGLOADBALANCEHOSTS", Use::Ignored),
    ("client_encoding", "PGCLIENTENCODING", Use::Ignored),
    ("sslcompression", "PGSSLCOMPRESSION", Use::Ignored),
    ("sslpassword", "", Use::Ignored),
    ("krbsrvname", "PGKRBSRVNAME", Use::Ignored),
    ("gsslib", "PGGSSLIB", Use::Ignored),
    ("gssdelegation", "PGGSSDELEGATION", Use::Ignored),
    ("max_protocol_version", "PGMAXPROTOCOLVERSION", Use::Ignored),
    ("min_protocol_version", "PGMINPROTOCOLVERSION", Use::Only(&["3.0"], "only 3.0 is supported")),
    (
        "target_session_attrs",
        "PGTARGETSESSIONATTRS",
        Use::Only(&["any", "read-write", "primary", "prefer-standby"], "an election needs the primary"),
    ),
    ("gssencmode", "PGGSSENCMODE", Use::Only(&["disable", "prefer"], "GSSAPI is not supported")),
    ("replication", "", Use::Only(&["0", "false", "off", "no"], "replication connections are not supported")),
    ("requirepeer", "PGREQUIREPEER", Use::Only(&[], "the owner of a socket cannot be checked")),
    ("require_auth", "PGREQUIREAUTH", Use::Only(&[], "only `channel_binding=require` is supported")),
];

/// sqlx's aliases for libpq's parameters.
const ALIASES: [(&str, &str); 5] = [
    ("ssl-mode", "sslmode"),
    ("ssl-root-cert", "sslrootcert"),
    ("ssl-ca", "sslrootcert"),
    ("ssl-cert", "sslcert"),
    ("ssl-key", "sslkey"),
];

/// The parameters from all sources. This type is not `Debug`, because it may hold a password.
#[derive(Default)]
pub(crate) struct Parameters {
    values: BTreeMap<&'static str, Value>,
    /// The names of unknown URL parameters, which are presumably meant for another tool.
    pub(crate) ignored: Vec<String>,
}

struct Value {
    /// An empty string selects the default, and overrides the sources with lower precedence.
    text: String,
    source: Source,
}

enum Source {
    Url,
    Service(PathBuf),
    Variable(&'static str),
}

impl Parameters {
    /// Takes the servers, the path and all remaining parameters from `url`, then adds the parameters from the
    /// service file and the environment.
    pub(crate) fn read(url: &mut Url<'_>) -> Result<Self> {
        let mut parameters = Self::default();
        parameters.read_url(url)?;
        if let Some(service) = parameters.get("service").map(Into::into).or(variable("PGSERVICE")?) {
            parameters.read_service(&service)?;
        }
        for (name, variable_name, _) in PARAMETERS.iter().filter(|(_, variable, _)| !variable.is_empty()) {
            if let Some(text) = variable(variable_name)? {
                parameters
                    .values
                    .entry(name)
                    .or_insert(Value { text, source: Source::Variable(variable_name) });
            }
        }
        for (name, _, usage) in PARAMETERS {
            if let (Use::Only(accepted, why), Some(text)) = (usage, parameters.get(name))
                && !accepted.contains(&text)
            {
                return Err(parameters.refuse(name, &format!("{why}, so remove this setting")));
            }
        }
        Ok(parameters)
    }

    fn read_url(&mut self, url: &mut Url<'_>) -> Result<()> {
        let servers = url.servers();
        // Validate addresses with several colons now. Splitting and rejoining them below would accept an IPv6
        // address without brackets.
        for server in
            servers.iter().filter(|server| split_port(server).0.contains(':') && !server.starts_with('/'))
        {
            SYNTAX.address(server)?;
        }
        let (hosts, ports): (Vec<_>, Vec<_>) = servers.iter().map(|server| split_port(server)).unzip();
        let start =
            [("host", hosts.join(",")), ("port", ports.join(",")), ("dbname", decode("dbname", url.path())?)];
        let start = start.into_iter().filter(|(_, text)| !text.is_empty());
        for (name, text) in start.chain(url.rest()) {
            let (name, text) = match (name, text.as_str()) {
                // As in `postgres://:@host`.
                ("user" | "password", "") => continue,
                // This name may be the rest of a password that contains `&`, so the error must not quote it.
                (_, "") if known(name).is_none() && self.get("password").is_some() => {
                    return Err(invalid(
                        "a parameter without a value follows the password: if the password contains `&`, write %26 instead",
                    ));
                }
                // JDBC's `ssl` and libpq's deprecated `requiressl`.
                ("ssl", "true" | "1") | ("requiressl", "1") => ("sslmode", "require".into()),
                // asyncpg's form of `sslmode`.
                ("ssl", "require" | "verify-ca" | "verify-full") => ("sslmode", text),
                ("statement-cache-capacity", _) => continue,
                _ => (
                    ALIASES.iter().find(|(theirs, _)| *theirs == name).map_or(name, |(_, libpqs)| libpqs),
                    text,
                ),
            };
            let (name, text) = match option(name, &text) {
                Some(option) => {
                    // In libpq, `options` replaces `PGOPTIONS`. In sqlx, `options[name]` is appended to `PGOPTIONS`.
                    let inherited = variable("PGOPTIONS")?.filter(|_| name != "options");
                    let earlier = self.get("options").map(Into::into).or(inherited);
                    ("options", earlier.map_or(option.clone(), |earlier| format!("{earlier} {option}")))
                }
                None => (name, text),
            };
            let Some(name) = known(name) else {
                refuse_misspelling(name, &url.known())?;
                self.ignored
                    .push(url.check_quotable(name).map_or("what follows the password", |()| name).into());
                continue;
            };
            self.values.insert(name, Value { text, source: Source::Url });
        }
        Ok(())
    }

    /// Reads the section `[service]` from the user's service file, or else from the system-wide file.
    fn read_service(&mut self, service: &str) -> Result<()> {
        let named = variable("PGSERVICEFILE")?.map(PathBuf::from);
        let system =
            PathBuf::from(variable("PGSYSCONFDIR")?.unwrap_or_else(|| "/etc/postgresql-common".into()));
        let files = [
            named.clone().or_else(|| user_file(".pg_service.conf", ".pg_service.conf")),
            Some(system.join("pg_service.conf")),
        ];
        let header = format!("[{service}]");
        for file in files.iter().flatten() {
            let contents = match fs::read_to_string(file) {
                Err(why) if why.kind() == ErrorKind::NotFound && named.as_ref() != Some(file) => continue,
                read => {
                    read.map_err(|why| invalid(format!("the service file {file:?} cannot be read: {why}")))?
                }
            };
            let mut lines = contents.lines().map(str::trim).zip(1..);
            if !lines.any(|(line, _)| line.starts_with(&header)) {
                continue;
            }
            let section = lines.take_while(|(line, _)| !line.starts_with('['));
            for (line, number) in section.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')) {
                let setting = line.split_once('=').and_then(|(name, text)| Some((known(name)?, text)));
                let (name, text) = setting.filter(|(name, _)| *name != "service").ok_or_else(|| {
                    invalid(format!(
                        "line {number} of {file:?} is invalid: expected a libpq parameter in the form `name=value`"
                    ))
                })?;
                self.values
                    .entry(name)
                    .or_insert(Value { text: text.into(), source: Source::Service(file.clone()) });
            }
            return Ok(());
        }
        let files: Vec<_> = files.iter().flatten().collect();
        Err(invalid(format!(
            "the service {service:?} is not defined in {files:?}: set `PGSERVICEFILE` to the file that defines it"
        )))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(|value| value.text.as_str()).filter(|text| !text.is_empty())
    }

    pub(crate) fn is_in_url(&self, name: &str) -> bool {
        self.get(name).is_some() && matches!(self.values[name].source, Source::Url)
    }

    pub(crate) fn is_from_variable(&self, name: &str) -> bool {
        self.values.get(name).is_some_and(|value| matches!(value.source, Source::Variable(_)))
    }

    /// Describes the settings that select the server or the database, but come from outside the URL.
    pub(crate) fn location_outside_url(&self) -> Vec<String> {
        let database = if self.get("dbname").is_some() { "dbname" } else { "user" };
        let names = ["host", "hostaddr", "port", database].into_iter();
        let outside = names.filter(|name| self.get(name).is_some() && !self.is_in_url(name));
        outside.map(|name| self.describe(name)).collect()
    }

    /// Looks up the value of the parameter `name` in `choices`. An empty value is rejected.
    pub(crate) fn choose<T: Copy>(&self, name: &str, choices: &[(&str, T)]) -> Result<Option<T>> {
        let Some(Value { text, .. }) = self.values.get(name) else { return Ok(None) };
        let chosen = choices.iter().find(|(choice, _)| choice.eq_ignore_ascii_case(text));
        chosen.map(|(_, meaning)| Some(*meaning)).ok_or_else(|| {
            let choices: Vec<_> = choices.iter().map(|(choice, _)| *choice).collect();
            self.refuse(name, &format!("use one of {}", choices.join(", ")))
        })
    }

    /// Returns an error that quotes the parameter's value and its source. Do not use this for secrets.
    pub(crate) fn refuse(&self, name: &str, why: &str) -> Error {
        invalid(format!("{}: {why}", self.describe(name)))
    }

    fn describe(&self, name: &str) -> String {
        let origin = match self.values.get(name).map(|value| &value.source) {
            Some(Source::Variable(variable)) => (*variable).to_owned(),
            Some(Source::Service(file)) => format!("{name} in {file:?}"),
            Some(Source::Url) | None => name.to_owned(),
        };
        format!("{origin} is {:?}", self.get(name).unwrap_or_default())
    }

    fn list(&self, name: &str) -> Vec<&str> {
        self.get(name).map(|list| list.split(',').collect()).unwrap_or_default()
    }

    /// Returns the servers, as `host:port`.
    pub(crate) fn servers(&self) -> Result<Vec<String>> {
        let [hosts, addresses, ports] = ["host", "hostaddr", "port"].map(|name| self.list(name));
        let count = if hosts.is_empty() { addresses.len().max(1) } else { hosts.len() };
        if ports.len() > 1 && ports.len() != count {
            return Err(invalid(format!(
                "{} ports are given for {count} hosts: specify a single port, or one port per host",
                ports.len()
            )));
        }
        let server = |i: usize| {
            let host = [hosts.get(i), addresses.get(i)].into_iter().flatten().find(|host| !host.is_empty());
            let host = host.unwrap_or(&DEFAULT_HOST);
            let port = ports.get(i).or(ports.first()).filter(|port| !port.is_empty()).unwrap_or(&"5432");
            let is_bare_ipv6 = host.contains(':') && !host.starts_with(['/', '[']);
            if is_bare_ipv6 { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
        };
        Ok((0..count).map(server).collect())
    }

    /// Parses `hostaddr`. The result is either empty, or has each server's IP address to use instead of a DNS lookup.
    pub(crate) fn addresses(&self) -> Result<Vec<Option<IpAddr>>> {
        let parse = |address: &str| Some(address).filter(|it| !it.is_empty()).map(str::parse).transpose();
        let addresses: Result<_, _> = self.list("hostaddr").into_iter().map(parse).collect();
        addresses.map_err(|_| self.refuse("hostaddr", "expected a comma-separated list of IP addresses"))
    }

    /// Returns the settings that are passed to tokio-postgres unchanged.
    pub(crate) fn connection(&self) -> Result<tokio_postgres::Config> {
        let mut connection = tokio_postgres::Config::new();
        let mut url = "postgres://?".to_owned();
        for (name, _, usage) in PARAMETERS {
            if let (Use::Passed(theirs), Some(text)) = (usage, self.get(name)) {
                url.extend([theirs, "=", &encode(text), "&"]);
                // Parse after adding each parameter, so that an error can name the invalid one.
                connection =
                    url.parse().map_err(|_| self.refuse(name, "see libpq's manual for valid values"))?;
            }
        }
        if let (None, Some(name)) = (self.get("application_name"), self.get("fallback_application_name")) {
            connection.application_name(name);
        }
        Ok(connection)
    }
}

/// Returns the path of one of libpq's files: in the user's home directory, or on Windows in `%APPDATA%\postgresql`.
pub(crate) fn user_file(in_home: &str, on_windows: &str) -> Option<PathBuf> {
    if cfg!(windows) {
        env::var_os("APPDATA").map(|data| PathBuf::from(data).join("postgresql").join(on_windows))
    } else {
        env::home_dir().map(|home| home.join(in_home))
    }
}

fn known(name: &str) -> Option<&'static str> {
    PARAMETERS.iter().map(|(known, ..)| *known).find(|known| *known == name)
}

/// Returns the text that a parameter adds to `options`, if any. As in sqlx, `options[name]=value` sets a server
/// setting.
fn option(name: &str, text: &str) -> Option<String> {
    if name == "options" {
        // sqlx decodes `+` as a space, but libpq keeps it as part of a value. Convert it only where it separates
        // options.
        return Some(text.replace("-c+", "-c ").replace("+-", " -"));
    }
    let name = decode("options", name).ok()?;
    let setting = name.strip_prefix("options[")?.strip_suffix(']')?;
    Some(format!(
        "-c {}",
        format!("{setting}={text}").replace(",+", ", ").replace('\\', r"\\").replace(' ', r"\ ")
    ))
}

/// Rejects a parameter name that is one edit away from a known name. Ignoring a misspelt `sslmode` would weaken
/// TLS, and ignoring a misspelt `schema` would select another election. `ours` is a comma-separated list of this
/// library's own parameters.
fn refuse_misspelling(name: &str, ours: &str) -> Result<()> {
    let mut names =
        ours.split(", ").chain(PARAMETERS.iter().map(|(known, ..)| *known)).chain(ALIASES.map(|it| it.0));
    let letters = |name: &str| name.to_lowercase().replace(['-', '_'], "");
    // `pool` is a Rails parameter, not a misspelling of `poll`.
    match names.find(|known| name != "pool" && strsim::osa_distance(&letters(name), &letters(known)) <= 1) {
        Some(meant) => {
            Err(invalid(format!("unknown option `{name}` in the URL: write `{meant}`, or remove it")))
        }
        None => Ok(()),
    }
}

/// Reads an environment variable. An empty variable counts as unset.
fn variable(name: &str) -> Result<Option<String>> {
    match env::var(name) {
        Err(VarError::NotUnicode(_)) => Err(invalid(format!("{name} is not UTF-8: change or unset it"))),
        text => Ok(text.ok().filter(|text| !text.is_empty())),
    }
}

/// Splits `host:port`. Either part may be empty. A socket directory may itself contain colons, as on Cloud SQL.
fn split_port(server: &str) -> (&str, &str) {
    let is_port = |text: &str| {
        if server.starts_with('/') {
            text.bytes().all(|byte| byte.is_ascii_digit())
        } else {
            !text.ends_with(']')
        }
    };
    server.rsplit_once(':').filter(|(_, port)| is_port(port)).unwrap_or((server, ""))
}
