//! Requests to yield. The latest is a field of the receiver's record: its watch delivers it, and it goes with the record.

use std::sync::Arc;

use election_core::backend::Mailbox;
use election_core::{ElectionName, Result};

use crate::backend::Kubernetes;
use crate::election::Election;
use crate::lease::{Record, Request};
use crate::observe::read;

pub(crate) async fn send(backend: &Kubernetes, name: &ElectionName, to: &str, text: &str) -> Result<()> {
    let election = backend.elections.peek(name);
    if election.view().lease.records().all(|record| record.key() != to) {
        // The view may not show the join yet.
        read(backend, &election).await?;
    }
    let write = || {
        election.update(|lease, _| {
            let request = Request { text: text.into(), replaces: lease.version };
            lease.edit(to, |record| record.request = Some(request))
        })
    };
    backend.retried(write).await.map(drop)
}

/// Delivers each new request in the record of `own`.
pub(crate) async fn receive(election: Arc<Election>, own: Record, mailbox: Mailbox) {
    let mut views = election.views();
    let mut delivered = None;
    loop {
        let lease = views.borrow_and_update().lease.clone();
        let request =
            lease.records().find(|record| record.is(&own)).and_then(|record| record.request.as_ref());
        if let Some(request) = request.filter(|request| delivered != Some(request.replaces)) {
            delivered = Some(request.replaces);
            mailbox.deliver(&request.text);
        }
        // Cannot fail: `election` owns the sender.
        let _ = views.changed().await;
    }
}
