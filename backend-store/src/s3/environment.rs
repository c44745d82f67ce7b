//! The settings and credentials that come from the `AWS_*` variables.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use async_trait::async_trait;
use election_core::backend::{Mutex, Secrets, log_due};
use election_core::{Error, Result};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential, AwsCredentialProvider};
use object_store::{CredentialProvider, RetryConfig};
use tokio::time::timeout;

use super::client::{Connector, Signing};
use super::config::{self, Config};
use crate::tls;

impl Config {
    pub(super) fn builder(&self, secrets: &Secrets) -> Result<AmazonS3Builder> {
        let mut builder = AmazonS3Builder::new();
        // Not `from_env`: an empty variable is not set, and in this order AWS_ENDPOINT_URL overrides AWS_ENDPOINT.
        let names: BTreeSet<_> = env::vars_os().filter_map(|(name, _)| name.into_string().ok()).collect();
        for name in names.into_iter().filter(|name| name.starts_with("AWS_")) {
            match (name.to_ascii_lowercase().parse(), variable(&name)) {
                // A session token belongs to its own key.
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
        check_credentials(setting)?;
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

/// Refuses credentials that object_store would pass over for the instance's role, or would panic on.
fn check_credentials(setting: impl Fn(Key) -> Option<String>) -> Result<()> {
    const EXPORT: &str = "run `eval \"$(aws configure export-credentials --format env)\"`";
    let has_any = |keys: &[Key]| keys.iter().any(|key| setting(*key).is_some());
    let uses_instance = !has_any(&[
        Key::AccessKeyId,
        Key::WebIdentityTokenFile,
        Key::ContainerCredentialsRelativeUri,
        Key::ContainerAuthorizationTokenFile,
    ]);
    let is_malformed = |key: &Key| {
        let value = match key {
            Key::ContainerAuthorizationTokenFile => {
                setting(*key).and_then(|path| fs::read_to_string(path).ok())
            }
            _ => setting(*key),
        };
        value.is_some_and(|value| value.contains(char::is_control))
    };
    let headers = [Key::AccessKeyId, Key::Token, Key::Region, Key::ContainerAuthorizationTokenFile];
    let why = if let Some(key) = headers.into_iter().find(is_malformed) {
        format!("{} has a line break: remove it", key.as_ref().to_ascii_uppercase())
    } else if variable("AWS_PROFILE").is_some() && !has_any(&[Key::AccessKeyId]) {
        format!("AWS_PROFILE is set, but profiles are not read: unset it, or {EXPORT}")
    } else if uses_instance && has_any(&[Key::ContainerCredentialsFullUri]) {
        "AWS_CONTAINER_CREDENTIALS_FULL_URI needs its token in a file: set AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE".into()
    } else if uses_instance
        && variable("AWS_EC2_METADATA_DISABLED").is_some_and(|it| it.eq_ignore_ascii_case("true"))
    {
        format!("there are no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or {EXPORT}")
    } else {
        return Ok(());
    };
    Err(Error::invalid_config(why))
}

pub(super) fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// Falls back on the last credential. object_store refreshes one five minutes early, and fails if that does.
#[derive(Debug)]
pub(super) struct LastCredential {
    source: AwsCredentialProvider,
    last: Mutex<Option<Arc<AwsCredential>>>,
}

impl LastCredential {
    pub(super) fn of(source: AwsCredentialProvider) -> Self {
        Self { source, last: Mutex::default() }
    }
}

#[async_trait]
impl CredentialProvider for LastCredential {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let (source, last) = (self.source.clone(), self.last.lock().clone());
        let fresh =
            match last {
                None => source.get_credential().await?,
                Some(last) => {
                    // A slow refresh goes on, and serves a later request.
                    let refresh = tokio::spawn(timeout(Duration::from_secs(30), async move {
                        source.get_credential().await
                    }));
                    let Ok(Ok(Ok(Ok(fresh)))) = timeout(Duration::from_millis(500), refresh).await else {
                        if log_due("s3: refresh") {
                            tracing::warn!(
                                "the role's credentials were not refreshed: the last ones stay in use"
                            );
                        }
                        return Ok(last);
                    };
                    fresh
                }
            };
        Ok(self.last.lock().insert(fresh).clone())
    }
}
