//! Leader election in a bucket on S3, or on a compatible store that supports conditional writes. This backend
//! has been tested on MinIO, but not on any cloud provider.
//!
//! S3 sends no change notifications, so a handover takes up to one [poll](Config::poll). An idle process
//! sends 3 `PUT`s and 10 `LIST`s per TTL, however many elections it has. Every additional 1,000 objects add
//! one request to each poll.

mod client;
mod config;
mod environment;
#[cfg(test)]
mod tests;

use std::sync::{Arc, OnceLock};

use election_core::backend::{BackendConfig, Credentials};
use election_core::{Credential, Result};
use object_store::aws::{AmazonS3Builder, AwsCredentialProvider};
use object_store::path::Path;

use crate::config::Settings;
use crate::{Driver, Objects, StoreError};
pub use config::Config;
use environment::{LastCredential, variable};

impl BackendConfig for Config {
    type Backend = Driver<Self>;
}

impl Settings for Config {
    const BACKEND: &'static str = "s3";

    async fn into_config(self) -> Result<crate::Config> {
        self.validate()?;
        let Self { session, poll, check_address, secret_key, tls, .. } = self.clone();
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
        Ok(crate::Config { session, poll, checks_own_cell: check_address, ..crate::Config::new(open) })
    }
}

struct Bucket {
    builder: AmazonS3Builder,
    prefix: Path,
    /// The first client's credential provider, which later clients reuse. It caches a role's token, so that
    /// reconnecting does not depend on the service that issues tokens.
    provider: OnceLock<AwsCredentialProvider>,
}

impl Bucket {
    fn open(&self) -> Result<Objects, StoreError> {
        let build = |builder: AmazonS3Builder| {
            builder
                .build()
                .map_err(|cause| StoreError::invalid(format!("{cause}: check the AWS_* variables")))
        };
        let found = build(self.builder.clone())?.credentials().clone();
        let provider = self.provider.get_or_init(|| Arc::new(LastCredential::of(found)));
        let client = build(self.builder.clone().with_credentials(provider.clone()))?;
        Ok(Objects::new(client, self.prefix.clone()))
    }
}
