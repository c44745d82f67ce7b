//! [`Objects`]: a [`Store`] that keeps each key in an object, and implements compare-and-swap with a
//! conditional `PUT`.

use std::error::Error as StdError;
use std::iter::successors;

use async_trait::async_trait;
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode, UpdateVersion};

use crate::{Cell, Store, StoreError, Version};

/// A [`Store`] on top of an `ObjectStore` from object_store 0.14. The object store must support conditional
/// writes, which object_store's local file system does not.
///
/// ```
/// use election_core::Coordinator;
/// use election_store::{Config, Objects};
/// # #[tokio::main] async fn main() -> election_core::Result<()> {
/// # let memory = std::sync::Arc::new(object_store::memory::InMemory::new());
/// # let build_client = move || object_store::Result::<_>::Ok(memory.clone());
///
/// let config = Config::new(move || {
///     let client = build_client(); // such as AmazonS3Builder::from_env().with_bucket_name("data").build()
///     async { Ok(Objects::new(client?, "billing")) }
/// });
/// let coordinator = Coordinator::connect(config).await?;
/// # assert!(coordinator.session_id().is_some());
/// # Ok(()) }
/// ```
///
/// An idle process sends 13 requests per TTL. If you pay per request, raise the TTL from its default of 10 s.
#[derive(Debug)]
pub struct Objects {
    store: Box<dyn ObjectStore>,
    dir: Path,
}

impl Objects {
    /// Creates a store that keeps its cells under `PREFIX/election/`, so that polls do not list the
    /// application's objects.
    #[must_use]
    pub fn new(store: impl ObjectStore, prefix: impl Into<Path>) -> Self {
        Self { store: Box::new(store), dir: prefix.into().join("election") }
    }

    fn path(&self, key: &str) -> Path {
        self.dir.clone().join(key)
    }
}

#[async_trait]
impl Store for Objects {
    async fn get(&self, key: &str) -> Result<Option<Cell>, StoreError> {
        let object = match self.store.get(&self.path(key)).await {
            Err(cause) if is_absent(&cause) => return Ok(None),
            object => object.map_err(explain)?,
        };
        let version = version(object.meta.e_tag.clone(), object.meta.version.clone())?;
        Ok(Some(Cell { value: object.bytes().await.map_err(explain)?.into(), version }))
    }

    async fn swap(
        &self,
        key: &str,
        expected: Option<&Version>,
        value: Vec<u8>,
    ) -> Result<Option<Version>, StoreError> {
        let mode = expected.map_or(PutMode::Create, |expected| {
            let mut parts = expected.detail().lines().map(String::from);
            PutMode::Update(UpdateVersion { e_tag: parts.next(), version: parts.next() })
        });
        match self.store.put_opts(&self.path(key), value.into(), mode.into()).await {
            Ok(put) => version(put.e_tag, put.version).map(Some),
            // This includes S3's 409, which only means that another write is in progress. Treating it as a
            // conflict is safe, because the caller reads the cell again.
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(None),
            Err(cause) if is_absent(&cause) => Ok(None),
            Err(cause) => Err(explain(cause)),
        }
    }

    async fn list(&self) -> Result<Vec<(String, Version)>, StoreError> {
        let mut objects = self.store.list(Some(&self.dir));
        let mut cells = Vec::new();
        while let Some(object) = objects.try_next().await.map_err(explain)? {
            // Skip objects in subdirectories: another application's prefix may be nested inside ours.
            if let Some(key) = object.location.filename().filter(|key| self.path(key) == object.location) {
                cells.push((key.into(), version(object.e_tag, None)?));
            }
        }
        Ok(cells)
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        match self.store.delete(&self.path(key)).await {
            Err(cause) if !is_absent(&cause) => Err(explain(cause)),
            _ => Ok(()),
        }
    }
}

/// Builds a version from a normalised ETag. Some listings omit the ETag's quotes, and a compressing proxy
/// marks the ETag as weak.
fn version(e_tag: Option<String>, number: Option<String>) -> Result<Version, StoreError> {
    let e_tag = e_tag.ok_or("the response has no ETag: check that the endpoint is the object store")?;
    let e_tag = e_tag.trim_start_matches("W/");
    Ok(Version::new(e_tag.trim_matches('"')).with_detail(format!("{e_tag}\n{}", number.unwrap_or_default())))
}

/// Returns whether the error means that the object does not exist. A 404 from a gateway, or for a missing
/// bucket, must not count: it would end the session of a live leader.
fn is_absent(cause: &Error) -> bool {
    let Error::NotFound { source, .. } = cause else { return false };
    let text = source.to_string();
    !text.contains("404 Not Found") || matches!(element(&text, "Code"), Some("NoSuchKey" | "BlobNotFound"))
}

/// Fragments of the error codes that have status 400 although a retry can succeed.
const TRANSIENT: [&str; 8] =
    ["Timeout", "Incomplete", "Digest", "SHA256", "Throttl", "Quota", "Token", "Busy"];

fn explain(cause: Error) -> StoreError {
    let text = cause.to_string();
    // The only URL that object_store redacts in errors is the AWS STS URL. So "REDACTED" means that the
    // request to assume the IAM role has failed.
    let role =
        if text.contains("REDACTED") { "cannot assume the role AWS_ROLE_ARN through STS: " } else { "" };
    let is_rejected = [400, 405, 501].iter().any(|status| text.contains(&format!("status code: {status}")));
    let rejected = |why: &str| {
        StoreError::invalid(format!(
            "the store rejected a request ({why}): check the endpoint, and that the store supports conditional writes"
        ))
    };
    let Some(code) = element(&text, "Code") else {
        // Leave out the request's duration, so that repeated errors are identical and the log can rate-limit
        // them. Also leave out the body, which may be a gateway's error page.
        let root = successors(Some::<&dyn StdError>(&cause), |&cause| cause.source())
            .last()
            .map(ToString::to_string);
        let root = root.unwrap_or_default();
        let root =
            root.split_once("status code: ").and_then(|(_, rest)| rest.split(':').next()).unwrap_or(&root);
        let why = match text.rsplit_once("Error performing ").and_then(|(_, rest)| rest.split_once(" in ")) {
            Some(_) if !role.is_empty() => format!("{role}{root}"),
            Some((request, _)) => format!("{request}: {root}"),
            None => text.clone(),
        };
        return match cause {
            Error::NotImplemented { .. } | Error::NotSupported { .. } => {
                StoreError::invalid(format!("{why}: use a store that has conditional writes"))
            }
            _ if why.contains("invalid peer certificate") => StoreError::invalid(format!(
                "{why}: check the endpoint, or set `ca=FILE` to its CA certificate"
            )),
            _ if why.contains("configured region") => StoreError::invalid(format!("{why}: set AWS_REGION")),
            _ if why.contains("/latest/api/token") => format!(
                "no credentials: outside AWS, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY ({why})"
            )
            .into(),
            // Treat a rejection as non-retryable only for a `PUT`. A request with another method may have
            // gone to the service that issues credentials, rather than to the store.
            _ if is_rejected && why.starts_with("PUT ") => rejected(&why),
            _ => why.into(),
        };
    };
    // Quote only the code and the message. The rest of the response may echo the request's session token.
    let why =
        format!("{role}{code}: {}", element(&text, "Message").unwrap_or_default().trim_end_matches('.'));
    match code {
        _ if !role.is_empty() => why.into(),
        "NoSuchKey" => StoreError::invalid(format!("{why}: specify the endpoint without the bucket")),
        "NoSuchBucket" | "InvalidBucketName" | "ContainerNotFound" => {
            StoreError::invalid(format!("{why}: check the bucket's name, or create it"))
        }
        "AuthorizationHeaderMalformed" => {
            StoreError::invalid(format!("{why}: check AWS_REGION and the access key"))
        }
        "NotImplemented" => StoreError::invalid(format!("{why}: use a store that has conditional writes")),
        "AccessDenied" | "AuthorizationPermissionMismatch" => StoreError::denied(format!(
            "{why}: grant permission to get, put and delete objects under the prefix, and to list the bucket"
        )),
        "ExpiredToken" => {
            StoreError::denied(format!("{why}: use an IAM role, or an access key that does not expire"))
        }
        "InvalidAccessKeyId"
        | "SignatureDoesNotMatch"
        | "InvalidToken"
        | "InvalidTokenId"
        | "AuthenticationFailed" => StoreError::denied(format!("{why}: check the credentials")),
        _ if is_rejected && !TRANSIENT.iter().any(|word| code.contains(word)) => rejected(&why),
        _ => why.into(),
    }
}

/// Extracts an element from the store's XML response, which object_store exposes only in the text of its
/// error.
fn element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.split_once(&format!("<{name}>"))?.1.split('<').next()
}
