//! The settings and credentials that come from the `AWS_*` variables.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use async_trait::async_trait;
use election_core::backend::{ErrorExt, Mutex, Secrets, should_log};
use election_core::{Error, Result};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential, AwsCredentialProvider};
use object_store::{CredentialProvider, RetryConfig};
use tokio::time::{Instant, timeout};

use super::client::{Connector, Signing};
use super::config::{self, Config};
use crate::tls;

impl Config {
    pub(super) fn builder(&self, secrets: &Secrets) -> Result<AmazonS3Builder> {
        let mut builder = AmazonS3Builder::new();
        // Unlike `from_env`, treat an empty variable as unset, and apply the variables in sorted order, so
        // that AWS_ENDPOINT_URL overrides AWS_ENDPOINT.
        let names: BTreeSet<_> = env::vars_os().filter_map(|(name, _)| name.into_string().ok()).collect();
        for name in names.into_iter().filter(|name| name.starts_with("AWS_")) {
            match (name.to_ascii_lowercase().parse(), variable(&name)) {
                // The environment's session token belongs to the environment's key, not to the configured
                // key.
                (Ok(Key::Token), _) if self.access_key.is_some() => {}
                (Ok(Key::Endpoint | Key::S3Endpoint), _)
                    if is_true("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS") => {}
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
        check_route(setting, endpoint.as_deref(), &self.bucket)?;
        if is_plain && self.tls.is_some() {
            return Err(Error::invalid_config(
                "`ca`, `cert` and `key` require TLS: use an endpoint with https://",
            ));
        }
        let needs_tls = !is_plain || setting(Key::WebIdentityTokenFile).is_some();
        Ok(builder
            .with_http_connector(Connector(needs_tls.then(|| tls::client(secrets)).transpose()?))
            .with_crypto_provider(Arc::new(Signing))
            .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() }))
    }
}

/// Rejects credential settings that object_store mishandles. It panics on some, and silently ignores others
/// and uses the instance's role instead.
fn check_credentials(setting: impl Fn(Key) -> Option<String>) -> Result<()> {
    const EXPORT: &str = "if the process is short-lived, first run `eval \"$(aws configure export-credentials --format env)\"`";
    // The variables of each credential source. Only the first variable selects the source: the second alone,
    // such as AWS_ROLE_ARN, may have been set for the application's own use.
    const SOURCES: [&[Key]; 4] = [
        &[Key::AccessKeyId, Key::SecretAccessKey],
        &[Key::WebIdentityTokenFile, Key::RoleArn],
        &[Key::ContainerCredentialsRelativeUri],
        &[Key::ContainerCredentialsFullUri, Key::ContainerAuthorizationTokenFile],
    ];
    let has = |key: &Key| setting(*key).is_some();
    let name = |key: &Key| key.as_ref().to_ascii_uppercase();
    let source = SOURCES.into_iter().find(|keys| has(&keys[0])).unwrap_or_default();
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
        format!("{} has a line break: remove it", name(&key))
    } else if variable("AWS_PROFILE").is_some() && !has(&Key::AccessKeyId) {
        format!("AWS_PROFILE is set, but profiles are not read: unset AWS_PROFILE, or {EXPORT}")
    } else if let Some(missing) = source.iter().find(|key| !has(key)) {
        format!(
            "the credentials are incomplete: either unset {}, or also set {}",
            name(&source[0]),
            name(missing)
        )
    } else if source.is_empty() && is_true("AWS_EC2_METADATA_DISABLED") {
        format!("there are no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or {EXPORT}")
    } else {
        return Ok(());
    };
    Err(Error::invalid_config(why))
}

/// Rejects variables that would send requests somewhere other than intended.
fn check_route(setting: impl Fn(Key) -> Option<String>, endpoint: Option<&str>, bucket: &str) -> Result<()> {
    let is_on = |value: String| ["1", "true", "on", "yes", "y"].contains(&&*value.to_ascii_lowercase());
    let why = if let Some(region) = setting(Key::Region).filter(|region| !config::is_name(region)) {
        format!("AWS_REGION or AWS_DEFAULT_REGION is {region:?}: expected a name such as `eu-west-1`")
    } else if variable("AWS_PROXY_URL").is_some_and(|proxy| Some(proxy) != variable("HTTPS_PROXY")) {
        "AWS_PROXY_URL is not read: set HTTPS_PROXY to the same value".into()
    } else if setting(Key::VirtualHostedStyleRequest).is_some_and(is_on)
        && endpoint.is_some_and(|endpoint| !endpoint.contains(&format!("://{bucket}.")))
    {
        format!(
            "AWS_VIRTUAL_HOSTED_STYLE_REQUEST needs the bucket in the endpoint: use https://{bucket}.HOST"
        )
    } else {
        return Ok(());
    };
    Err(Error::invalid_config(why))
}

fn is_true(name: &str) -> bool {
    variable(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

pub(super) fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

/// A provider that falls back on the last credential while that credential is still valid. object_store
/// refreshes a credential five minutes before it expires, and would otherwise fail the request if the refresh
/// fails.
#[derive(Debug)]
pub(super) struct LastCredential {
    source: AwsCredentialProvider,
    last: Mutex<Option<(Arc<AwsCredential>, Instant)>>,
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
        // Use the previous credential for at most four minutes, because it may expire after that. The
        // store would then reject the request with a non-retryable error, although a later refresh
        // might succeed.
        let fresh =
            match last.filter(|(_, fetched)| fetched.elapsed() < Duration::from_mins(4)) {
                None => source.get_credential().await?,
                Some((last, _)) => {
                    // Spawn the refresh, so that a slow refresh continues and benefits a later request.
                    let refresh = tokio::spawn(timeout(Duration::from_secs(30), async move {
                        source.get_credential().await
                    }));
                    let Ok(Ok(Ok(Ok(fresh)))) = timeout(Duration::from_millis(500), refresh).await else {
                        if should_log("s3: refresh") {
                            tracing::warn!(
                                "cannot refresh the AWS role's credentials: continuing with the previous ones"
                            );
                        }
                        return Ok(last);
                    };
                    fresh
                }
            };
        Ok(self.last.lock().insert((fresh, Instant::now())).0.clone())
    }
}
