//! A WebSocket that is closed when its process stops leading. See `docs/guide/routing.md`.

use axum::extract::ws::{WebSocket, WebSocketUpgrade};
use axum::{Extension, response::Response};
use election::LeadershipGuard;

pub(crate) async fn socket(
    Extension(leadership): Extension<LeadershipGuard>,
    upgrade: WebSocketUpgrade,
) -> Response {
    upgrade.on_upgrade(async move |socket| {
        tokio::select! { biased; _ = leadership.cancelled() => {}, () = echo(socket) => {} } // drops the socket
    })
}

async fn echo(mut socket: WebSocket) {
    while let Some(Ok(message)) = socket.recv().await {
        socket.send(message).await.ok();
    }
}
