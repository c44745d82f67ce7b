//! [`Client`]: sends HTTP requests to the API server, through the application's client or the built-in one.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use election_core::BoxError;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body::Body;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;

/// A request whose URI has only a path and a query.
pub(crate) type Request = http::Request<Vec<u8>>;
pub(crate) type Response = http::Response<UnsyncBoxBody<Bytes, BoxError>>;

/// A request extension, which makes the built-in client open a connection for this request alone.
#[derive(Clone)]
pub(crate) struct NewConnection;

type Sending = BoxFuture<'static, Result<Response, BoxError>>;

#[derive(Clone)]
pub(crate) struct Client(Arc<dyn Fn(Request) -> Sending + Send + Sync>);

impl Client {
    pub(crate) fn new<C, F, B, E>(client: C, send: impl Fn(C, Request) -> F + Send + Sync + 'static) -> Self
    where
        C: Clone + Send + Sync + 'static,
        F: Future<Output = Result<http::Response<B>, E>> + Send + 'static,
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
        E: Into<BoxError>,
    {
        let erase = |response: Result<http::Response<B>, E>| {
            Ok(response.map_err(Into::into)?.map(|body| body.map_err(Into::into).boxed_unsync()))
        };
        Self(Arc::new(move |request| send(client.clone(), request).map(erase).boxed()))
    }

    pub(crate) fn send(&self, request: Request) -> Sending {
        self.0(request)
    }
}

/// A factory that returns a new [`Client`], or an error message.
#[derive(Clone)]
pub(crate) struct Opener(Arc<dyn Fn() -> Result<Client, String> + Send + Sync>);

impl Opener {
    pub(crate) fn new(open: impl Fn() -> Result<Client, String> + Send + Sync + 'static) -> Self {
        Self(Arc::new(open))
    }

    /// Creates a client. This blocks, because it reads files and may run a credential plugin.
    pub(crate) fn open(&self) -> Result<Client, String> {
        self.0()
    }
}

impl fmt::Debug for Opener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Opener")
    }
}
