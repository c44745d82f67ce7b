//! Fake members for tests of clients.

use std::sync::Arc;

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::boot;
use crate::network::{
    Answer, BootInfo, Failure, HandshakeError, Hello, Principal, Request, Response, Security,
};
use crate::server::{ConnectionInfo, ConnectionLimiter, ConnectionLimits, Handler, ServerContext, serve};

const ANYWHERE: &str = "127.0.0.1:0";

struct Member<F> {
    refuses: Option<HandshakeError>,
    answers: F,
}

#[async_trait::async_trait]
impl<F: Fn(Request) -> Result<Response, Failure> + Send + Sync + 'static> Handler for Member<F> {
    async fn authenticate(
        &self,
        _hello: &Hello,
        principal: &Result<Principal, String>,
    ) -> Result<Principal, HandshakeError> {
        self.refuses.clone().map_or_else(|| Ok(principal.clone().unwrap()), Err)
    }

    fn boot(&self) -> BootInfo {
        boot(7)
    }

    async fn handle(&self, _caller: Arc<ConnectionInfo>, request: Request) -> Answer {
        Answer::Once((self.answers)(request))
    }
}

async fn listening(
    address: &str,
    member: Member<impl Fn(Request) -> Result<Response, Failure> + Send + Sync + 'static>,
) -> String {
    let listener = TcpListener::bind(address).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let limiter = ConnectionLimiter::new(ConnectionLimits::default());
    let context =
        Arc::new(ServerContext { handler: Arc::new(member), security: Security::Plaintext, limiter });
    tokio::spawn(serve(listener.into(), context, CancellationToken::new()));
    address
}

/// Starts a member that answers requests with `answers`, and returns its address.
pub async fn answering(
    answers: impl Fn(Request) -> Result<Response, Failure> + Send + Sync + 'static,
) -> String {
    answering_at(ANYWHERE, answers).await
}

/// Like [`answering`], but listens at `address`.
pub async fn answering_at(
    address: &str,
    answers: impl Fn(Request) -> Result<Response, Failure> + Send + Sync + 'static,
) -> String {
    listening(address, Member { refuses: None, answers }).await
}

/// Starts a member that rejects every handshake, and returns its address.
pub async fn refusing(refused: HandshakeError) -> String {
    refusing_at(ANYWHERE, refused).await
}

/// Like [`refusing`], but listens at `address`.
pub async fn refusing_at(address: &str, refused: HandshakeError) -> String {
    let answers = |_| unreachable!("every handshake is rejected");
    listening(address, Member { refuses: Some(refused), answers }).await
}
