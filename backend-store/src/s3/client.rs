//! An HTTP client and request signing for object_store. Its built-in client would enable a rustls crypto
//! provider, and that choice belongs to the application.

use std::sync::OnceLock;
use std::time::Duration;

use async_trait::async_trait;
use election_core::BoxError;
use election_core::backend::should_log;
use hmac::{Hmac, KeyInit};
use http_body_util::{BodyExt, Limited};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::{self, Connect, proxy::Tunnel};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::client::{
    CryptoProvider, DigestAlgorithm, DigestContext, HmacContext, HttpClient, HttpConnector, HttpError,
    HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpResponseBody, HttpService, Signer,
    SigningAlgorithm,
};
use object_store::{ClientOptions, Error, Result};
use sha2::Sha256;
use sha2::digest::FixedOutput;
use tokio_rustls::rustls::ClientConfig;

#[derive(Debug)]
pub(super) struct Connector(pub(super) Option<ClientConfig>);

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> Result<HttpClient> {
        Ok(HttpClient::new(Route { tls: self.0.clone(), client: OnceLock::new() }))
    }
}

/// An HTTP client for one host: either the store, or the service that issues credentials. The client is
/// created lazily, because the host is unknown until the first request.
#[derive(Debug)]
struct Route {
    tls: Option<ClientConfig>,
    client: OnceLock<HttpClient>,
}

#[async_trait]
impl HttpService for Route {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let client = self.client.get_or_init(|| {
            let mut tcp = connect::HttpConnector::new();
            tcp.set_nodelay(true);
            // Shorter than a request's default timeout, so that the error names the host.
            tcp.set_connect_timeout(Some(Duration::from_secs(4)));
            let Some(tls) = self.tls.clone().filter(|_| request.uri().scheme_str() == Some("https")) else {
                return pool(tcp);
            };
            let Some(proxy) = Matcher::from_env().intercept(request.uri()) else {
                tcp.enforce_http(false);
                return pool(HttpsConnector::from((tcp, tls)));
            };
            if should_log("s3: proxy") {
                tracing::info!(proxy = %proxy.uri(), "connecting through HTTPS_PROXY");
            }
            let tunnel = proxy
                .basic_auth()
                .cloned()
                .into_iter()
                .fold(Tunnel::new(proxy.uri().clone(), tcp), Tunnel::with_auth);
            pool(HttpsConnector::from((tunnel, tls)))
        });
        client.execute(request).await
    }
}

fn pool(connector: impl Connect + Clone + std::fmt::Debug + Send + Sync + 'static) -> HttpClient {
    HttpClient::new(Pool(
        Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connector),
    ))
}

#[derive(Debug)]
struct Pool<C>(Client<C, HttpRequestBody>);

#[async_trait]
impl<C: Connect + Clone + std::fmt::Debug + Send + Sync + 'static> HttpService for Pool<C> {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let mut repetitions = 0..3;
        let response = loop {
            match self.0.request(request.clone()).await {
                // The server may have closed a pooled connection, as MinIO does after each conflict.
                Err(cause) if !cause.is_connect() && repetitions.next().is_some() => {}
                response => break response.map_err(failed)?,
            }
        };
        // Detect a page that a gateway has sent in place of the store's response. Such a page may have an
        // ETag, and would be mistaken for a confirmed write or an empty listing. So a successful response
        // must have an empty body if its type is HTML, or if it answers a conditional write.
        let is_html =
            response.headers().get("content-type").is_some_and(|it| it.as_bytes().starts_with(b"text/html"));
        let is_swap = ["if-match", "if-none-match"].iter().any(|name| request.headers().contains_key(*name));
        if response.status().is_success() && (is_html || is_swap) {
            let (head, body) = response.into_parts();
            return match Limited::new(body, 0).collect().await {
                Ok(_) => Ok(HttpResponse::from_parts(head, Vec::new().into())),
                Err(_) => Err(failed(
                    "the response is a web page, not an answer from the store: check the endpoint and its gateway",
                )),
            };
        }
        Ok(response.map(|body| HttpResponseBody::new(body.map_err(failed))))
    }
}

fn failed(cause: impl Into<BoxError>) -> HttpError {
    HttpError::new_boxed(HttpErrorKind::Unknown, cause.into())
}

/// SHA-256 and its HMAC, which are all that S3's signatures need.
#[derive(Debug)]
pub(super) struct Signing;

impl CryptoProvider for Signing {
    fn digest(&self, algorithm: DigestAlgorithm) -> Result<Box<dyn DigestContext>> {
        let DigestAlgorithm::Sha256 = algorithm else { return Err(unsupported()) };
        Ok(Box::new(Hash { state: Sha256::default(), output: Vec::new() }))
    }

    fn hmac(&self, algorithm: DigestAlgorithm, secret: &[u8]) -> Result<Box<dyn HmacContext>> {
        let DigestAlgorithm::Sha256 = algorithm else { return Err(unsupported()) };
        let state = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC takes a key of any length");
        Ok(Box::new(Hash { state, output: Vec::new() }))
    }

    fn sign(&self, _: SigningAlgorithm, _: &[u8]) -> Result<Box<dyn Signer>> {
        Err(unsupported())
    }
}

fn unsupported() -> Error {
    Error::NotSupported { source: "only SHA-256 is available".into() }
}

struct Hash<T> {
    state: T,
    output: Vec<u8>,
}

impl<T: FixedOutput + Clone + Send> DigestContext for Hash<T> {
    fn update(&mut self, data: &[u8]) {
        self.state.update(data);
    }

    fn finish(&mut self) -> Result<&[u8]> {
        self.output = self.state.clone().finalize_fixed().to_vec();
        Ok(&self.output)
    }
}

impl HmacContext for Hash<Hmac<Sha256>> {
    fn update(&mut self, data: &[u8]) {
        DigestContext::update(self, data);
    }

    fn finish(&mut self) -> Result<&[u8]> {
        DigestContext::finish(self)
    }
}
