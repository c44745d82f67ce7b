//! The status page, which every replica serves.

use std::sync::Arc;
use std::time::Duration;

use axum::{Router, routing::get};
use election::{Elector, LeaderEvent};
use futures::StreamExt;
use tokio::sync::watch;

/// Returns a router whose `GET /status` shows who leads, and how far the work has come.
pub(crate) fn router(elector: Arc<dyn Elector>) -> Router {
    let (sender, status) = watch::channel("the leader is not known yet".to_owned());
    tokio::spawn(follow(elector, sender));
    Router::new().route("/status", get(async move || format!("{}\n", *status.borrow())))
}

async fn follow(elector: Arc<dyn Elector>, status: watch::Sender<String>) {
    loop {
        // The stream reports each new leader and each new value. It reconnects by itself, and ends only
        // after an error.
        let mut events = elector.observe();
        while let Some(event) = events.next().await {
            status.send_replace(match event {
                Ok(LeaderEvent::Elected(leader)) => {
                    format!("{} leads, and is {}", leader.id, String::from_utf8_lossy(&leader.value))
                }
                Ok(LeaderEvent::Vacant) => "no replica leads".to_owned(),
                Ok(LeaderEvent::Disconnected { .. }) => "the election's backend is unreachable".to_owned(),
                Err(error) => format!("the leader is not known: {error}"),
            });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
