//! [`Config`] and its URL.

use std::str::FromStr;
use std::time::Duration;

use election_core::backend::url::{Syntax, Url, decode};
use election_core::backend::{ErrorExt, SessionOptionsExt, TlsOptionsExt};
use election_core::{Credential, Error, Result, SessionOptions, TlsOptions};
use object_store::path::Path;
use serde::{Deserialize, Deserializer};

use crate::config::validate;

const SYNTAX: Syntax = Syntax::new("s3", &["s3"]).with_login().with_default_port(443);

/// The settings of the S3 backend. Parse them from a URL, deserialise them from a URL or a map
/// of its parameters, or set the fields of `Config::default()`.
///
/// `s3://BUCKET/PREFIX` is a complete URL.
///
/// | URL | field | default |
/// | --- | --- | --- |
/// | `BUCKET`, `bucket=NAME` | [`bucket`](Self::bucket) | required |
/// | `/PREFIX`, `prefix=PATH` | [`prefix`](Self::prefix) | none |
/// | `endpoint=http://minio:9000` | [`endpoint`](Self::endpoint) | `$AWS_ENDPOINT_URL_S3`, `$AWS_ENDPOINT_URL`, or AWS |
/// | `region=eu-west-1` | [`region`](Self::region) | `$AWS_REGION`, `$AWS_DEFAULT_REGION`, or `us-east-1` |
/// | `KEY:SECRET@`; `user`, `password`, `password_file` | [`access_key`](Self::access_key), [`secret_key`](Self::secret_key) | see below |
/// | `ca`, `cert`, `key` | [`tls`](Self::tls) | `$AWS_CA_BUNDLE`, or the system's authorities |
/// | `ttl`, `timeout`, `drift`, `margin`, `lock_dir`, `lock_linger`, `accept_data_loss`, `session_file` | [`session`](Self::session) | a TTL of 30 s, a timeout of 10 s |
/// | `poll=1s` | [`poll`](Self::poll) | a tenth of the TTL |
/// | `check_address=no` | [`check_address`](Self::check_address) | `yes` |
///
/// If no access key is set, object_store looks for credentials: `$AWS_ACCESS_KEY_ID`,
/// `$AWS_SECRET_ACCESS_KEY` and `$AWS_SESSION_TOKEN`; a web identity; or the role of the container or the
/// instance. `~/.aws` is not read, and a container's authorisation token must be in a file.
///
/// Connections with TLS go through `$HTTPS_PROXY`, which must begin with `http://`, unless `$NO_PROXY` lists the host.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Config {
    /// The name of the bucket, which must exist.
    pub bucket: String,
    /// The key prefix. The elections are stored under `PREFIX/election/`.
    pub prefix: String,
    /// The store's address, with `https://` or `http://`.
    pub endpoint: Option<String>,
    /// The bucket's region.
    pub region: Option<String>,
    /// The id of an access key.
    pub access_key: Option<String>,
    /// The secret of the access key. It is read again after a request has failed.
    pub secret_key: Option<Credential>,
    /// The TLS settings for an `https://` endpoint. `ca` is optional.
    pub tls: Option<TlsOptions>,
    /// The TTL, and the other settings that all backends have.
    pub session: SessionOptions,
    /// As [`crate::Config::poll`]. A handover takes up to this long.
    pub poll: Option<Duration>,
    /// Whether to open an extra connection once per TTL, to detect that the endpoint now leads to another store. The
    /// session and its leaderships then end.
    pub check_address: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            bucket: String::new(),
            prefix: String::new(),
            endpoint: None,
            region: None,
            access_key: None,
            secret_key: None,
            tls: None,
            session: SessionOptions::new(Duration::from_secs(30), Duration::from_secs(10)),
            poll: None,
            check_address: true,
        }
    }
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
        let mut config = Self {
            bucket: url.servers().join(","),
            prefix: decode("prefix", url.path())?,
            endpoint: url.take("endpoint")?,
            region: url.take("region")?,
            access_key: url.take("user")?,
            secret_key: url.secret("password", "password_file")?,
            tls: url.tls()?,
            poll: url.take("poll")?,
            ..Self::default()
        };
        url.read("bucket", &mut config.bucket)?;
        url.read("prefix", &mut config.prefix)?;
        url.read("check_address", &mut config.check_address)?;
        url.read_session(&mut config.session)?;
        url.defer(config.validate());
        Ok(config)
    }

    /// Checks that the settings are in range and consistent with each other. Parsing and connecting do so too.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig), naming the setting and its limit.
    pub fn validate(&self) -> Result<()> {
        if !is_name(&self.bucket) {
            // Do not quote the bucket: if the URL lacks its '@', the name contains the secret key.
            return Err(Error::invalid_config(
                "the bucket is missing or invalid: use s3://BUCKET/PREFIX, and specify a server with ?endpoint=http://HOST:PORT",
            ));
        }
        if let Some(region) = self.region.as_ref().filter(|region| !is_name(region)) {
            return Err(Error::invalid_config(format!(
                "region is {region:?}: expected a name such as `eu-west-1`"
            )));
        }
        if self.access_key.is_some() != self.secret_key.is_some() {
            return Err(Error::invalid_config(
                "specify both the access key and its secret, as in s3://KEY:SECRET@BUCKET, or neither",
            ));
        }
        self.path()?;
        self.endpoint.as_deref().map(is_plain).transpose()?;
        self.tls.iter().try_for_each(TlsOptions::validate_identity)?;
        validate(&self.session, self.poll)
    }

    pub(super) fn path(&self) -> Result<Path> {
        Path::parse(&self.prefix).map_err(|_| {
            Error::invalid_config(format!(
                "prefix is {:?}: expected a path without '//', '.' or '..'",
                self.prefix
            ))
        })
    }
}

pub(super) fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Validates an endpoint, and returns whether it uses plain HTTP.
pub(super) fn is_plain(endpoint: &str) -> Result<bool> {
    let is_valid = |rest: &str| {
        let (server, path) = rest.split_once('/').unwrap_or((rest, ""));
        SYNTAX.address(server).is_ok()
            && path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte))
    };
    match endpoint.split_once("://") {
        Some((scheme @ ("http" | "https"), rest)) if is_valid(rest) => Ok(scheme == "http"),
        // Do not quote the endpoint, because it may contain a password.
        _ => Err(Error::invalid_config(
            "endpoint or AWS_ENDPOINT_URL is invalid: expected https://HOST or http://HOST:PORT",
        )),
    }
}
