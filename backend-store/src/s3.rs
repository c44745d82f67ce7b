//! Leader election in a bucket of S3, or of a compatible store that has conditional writes. It was tested on MinIO, and on
//! no cloud.
//!
//! The store sends no hints, so a handover takes up to one [poll](Config::poll). An idle process sends 3 `PUT`s and 10
//! `LIST`s in each TTL, however many elections it has. Each further 1,000 objects make a poll one request longer.

mod client;
mod config;

use std::env;
use std::sync::{Arc, OnceLock};

use election_core::backend::{Credentials, GenericCoordinator, Secrets};
use election_core::{Credential, Error, Result};
use object_store::RetryConfig;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredentialProvider};
use object_store::path::Path;

use crate::config::Settings;
use crate::{Driver, Objects, StoreError, tls};
use client::{Connector, Signing};
pub use config::Config;

/// The coordinator on S3: `S3Coordinator::connect(config)`.
pub type S3Coordinator = GenericCoordinator<Driver<Config>>;

impl Settings for Config {
    const BACKEND: &'static str = "s3";

    async fn into_config(self) -> Result<crate::Config> {
        self.validate()?;
        let Self { session, poll, secret_key, tls, .. } = self.clone();
        let prefix = self.path()?;
        let mut tls = tls.unwrap_or_default();
        tls.ca = tls.ca.or_else(|| variable("AWS_CA_BUNDLE").map(Credential::file));
        let bucket = Credentials::new(secret_key.as_ref(), Some(&tls), move |secrets| {
            Ok(Bucket { builder: self.builder(secrets)?, prefix: prefix.clone(), provider: OnceLock::new() })
        });
        bucket.check().await?;
        let bucket = Arc::new(bucket);
        let open = move || {
            let bucket = bucket.clone();
            async move { bucket.load().await.map_err(StoreError)?.open() }
        };
        Ok(crate::Config { session, poll, ..crate::Config::new(open) })
    }
}

impl Config {
    fn builder(&self, secrets: &Secrets) -> Result<AmazonS3Builder> {
        let mut builder = AmazonS3Builder::new();
        // Not `from_env`: as for AWS's own tools, an empty variable is not set. A session token belongs to its own key.
        for name in env::vars_os()
            .filter_map(|(name, _)| name.into_string().ok().filter(|name| name.starts_with("AWS_")))
        {
            match (name.to_ascii_lowercase().parse(), variable(&name)) {
                (Ok(Key::Token), _) if self.access_key.is_some() => {}
                (Ok(key), Some(value)) => builder = builder.with_config(key, value),
                _ => {}
            }
        }
        let secret_key = secrets.password.as_ref().map(|secret| secret.text()).transpose()?;
        for (key, value) in [
            (Key::AccessKeyId, self.access_key.as_deref()),
            (Key::SecretAccessKey, secret_key),
            (Key::S3Endpoint, self.endpoint.as_deref()),
            (Key::Region, self.region.as_deref()),
            (Key::Bucket, Some(&self.bucket)),
            (Key::DisableBulkDelete, Some("true")),
        ] {
            builder = value.into_iter().fold(builder, |builder, value| builder.with_config(key, value));
        }
        let setting = |key| builder.get_config_value(&key);
        if variable("AWS_PROFILE").is_some() && setting(Key::AccessKeyId).is_none() {
            return Err(Error::invalid_config(
                "AWS_PROFILE is set, but profiles are not read: unset it, or run \
                 `eval \"$(aws configure export-credentials --format env)\"`",
            ));
        }
        // The client panics on a header that it cannot send.
        for key in [Key::AccessKeyId, Key::Token, Key::Region] {
            if setting(key).is_some_and(|value| !value.bytes().all(|byte| byte.is_ascii_graphic())) {
                let name = key.as_ref().to_ascii_uppercase();
                return Err(Error::invalid_config(format!("{name} has a space or a line break: remove it")));
            }
        }
        let endpoint = setting(Key::S3Endpoint).or_else(|| setting(Key::Endpoint));
        let is_plain = endpoint.as_deref().map_or(Ok(false), config::is_plain)?;
        if is_plain && self.tls.is_some() {
            return Err(Error::invalid_config(
                "ca, cert and key are for TLS: give an endpoint with https://",
            ));
        }
        let needs_tls = !is_plain || setting(Key::WebIdentityTokenFile).is_some();
        Ok(builder
            .with_http_connector(Connector(needs_tls.then(|| tls::client(secrets)).transpose()?))
            .with_crypto_provider(Arc::new(Signing))
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() }))
    }
}

struct Bucket {
    builder: AmazonS3Builder,
    prefix: Path,
    /// That of the first client. It keeps a role's token, so a new client does not depend on the service that issues it.
    provider: OnceLock<AwsCredentialProvider>,
}

impl Bucket {
    fn open(&self) -> Result<Objects, StoreError> {
        let builder = self
            .provider
            .get()
            .cloned()
            .into_iter()
            .fold(self.builder.clone(), AmazonS3Builder::with_credentials);
        let client = builder
            .build()
            .map_err(|cause| StoreError::invalid(format!("{cause}: check the AWS_* variables")))?;
        self.provider.get_or_init(|| client.credentials().clone());
        Ok(Objects::new(client, self.prefix.clone()))
    }
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}
