//! Requests that ask a candidate to yield (step down or requeue).
//!
//! The latest request is a field of the receiver's record in the Lease. The receiver's watch delivers the request,
//! and removing the record removes the request too.

use std::sync::Arc;

use election_core::backend::Mailbox;
use election_core::{ElectionName, Result};

use crate::election::Election;
use crate::lease::{Record, Request};
use crate::observe::read;
use crate::shared::Kubernetes;

pub(crate) async fn send(backend: &Kubernetes, name: &ElectionName, to: &str, text: &str) -> Result<()> {
    let election = backend.elections.peek(name);
    if election.view().lease.records().all(|record| record.key() != to) {
        // The cached view may predate the receiver's join.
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

/// Watches the record `own`, and delivers each new request in it to `mailbox`.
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
