//! Requests to yield. Each session watches one key, `<root>/.mailboxes/<name>`, and its records' keys have that name.
//!
//! To send a request is to put `<create revision of the record> <request>` there. A watch reports every put, so requests
//! to different records do not replace each other. The key is on the sender's lease, and goes at its next renewal.

use std::convert::Infallible;
use std::fmt;
use std::sync::atomic::Ordering::Relaxed;

use election_core::{ErrorKind, Operation, Result};
use etcd_client::{GetOptions, PutOptions, Txn, TxnOp};
use tokio::sync::mpsc;

use crate::backend::Etcd;
use crate::watch::{KeyRange, WatchEvent, WatchSpec};
use crate::{error, record, requests};

/// The name of a session's mailbox. Two sessions may draw the same: each ignores the requests to the other's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MailboxName(u32);

impl MailboxName {
    pub(crate) fn random() -> Self {
        Self(rand::random())
    }

    fn parse(name: &str) -> Option<Self> {
        u32::from_str_radix(name, 16).ok().map(Self)
    }

    /// What follows the id in a record's key: `,m=<name>`, and `,<attributes>` if there are any.
    pub(crate) fn fields(self, attributes: &str) -> String {
        let comma = if attributes.is_empty() { "" } else { "," };
        format!(",m={self}{comma}{attributes}")
    }

    /// The inverse of [`fields`](Self::fields). `None` for the records of Go's candidates, and of a process that may
    /// not read its mailbox.
    pub(crate) fn from_fields(fields: &str) -> Option<(Self, &str)> {
        let fields = fields.strip_prefix(",m=")?;
        let (name, attributes) = fields.split_once(',').unwrap_or((fields, ""));
        Some((Self::parse(name)?, attributes))
    }

    /// The key by which core knows a candidacy. Its key in etcd would not do, because that is reused.
    pub(crate) fn candidacy(self, created: i64) -> String {
        format!("{self}-{created}")
    }
}

impl fmt::Display for MailboxName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

fn prefix(etcd: &Etcd) -> String {
    record::below(&etcd.config.root, ".mailboxes/")
}

/// Sends a request to a [candidacy](MailboxName::candidacy), with the sender's `lease`.
pub(crate) async fn send(etcd: &Etcd, lease: i64, to: &str, request: &str) -> Result<()> {
    let Some((name, created)) = to.split_once('-') else { return Ok(()) };
    let prefix = prefix(etcd);
    let options = PutOptions::new().with_lease(lease);
    let put = TxnOp::put(format!("{prefix}{name}"), format!("{created} {request}"), Some(options));
    let timeouts = etcd.timeouts();
    let permit = etcd.servers.writes.acquire(timeouts.total).await?;
    let sent = requests::txn(&etcd.servers, Operation::Transfer, timeouts, Txn::new().and_then([put])).await;
    sent.map(|_| permit.answered()).map_err(error::advise_grant("readwrite", &prefix))
}

/// Calls `deliver` with each request from revision `from` on, and the create revision of the record that it is for.
pub(crate) async fn receive(
    etcd: &Etcd,
    name: MailboxName,
    mut from: i64,
    deliver: impl Fn(i64, &str),
) -> Infallible {
    let prefix = prefix(etcd);
    loop {
        let (sender, mut events) = mpsc::unbounded_channel();
        let key = format!("{prefix}{name}").into_bytes();
        let spec = WatchSpec { key: key.clone(), range: KeyRange::Key, from, deletes_only: false };
        let _watch = etcd.watches.watch_passively(spec, move |event| drop(sender.send(event)));
        loop {
            match events.recv().await {
                Some(WatchEvent::Changes(changes)) => {
                    let puts = changes.iter().filter_map(|change| change.put.as_ref());
                    for (created, request) in puts.filter_map(|put| parse_request(&put.value)) {
                        deliver(created, request);
                    }
                }
                Some(WatchEvent::Watching(_)) => etcd.is_mailbox_denied.store(false, Relaxed),
                // Senders repeat the requests that are lost in an outage.
                Some(WatchEvent::Interrupted) => {}
                Some(WatchEvent::Compacted) => break,
                Some(WatchEvent::Refused(error)) => {
                    // A stale auth token also gets a watch denied. A read replaces the token.
                    let read = requests::get(
                        &etcd.servers,
                        Operation::Observe,
                        etcd.timeouts(),
                        &key,
                        GetOptions::new(),
                    );
                    let is_denied =
                        read.await.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
                    if is_denied && !etcd.is_mailbox_denied.swap(true, Relaxed) {
                        tracing::warn!(
                            %error,
                            "etcd: this process receives no requests to yield, so transfers, priorities and shard \
                             groups cannot move its candidates. If you use them: {}, and restart it",
                            error::grant_command("readwrite", &prefix)
                        );
                    }
                }
                // The coordinator is closed.
                None => return std::future::pending().await,
            }
        }
        from = 0;
    }
}

fn parse_request(value: &[u8]) -> Option<(i64, &str)> {
    let (created, request) = std::str::from_utf8(value).ok()?.split_once(' ')?;
    Some((created.parse().ok()?, request))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_round_trip_and_other_fields_name_no_mailbox() {
        let name = MailboxName(0x1f);
        for attributes in ["", "p=5", "m=1,p=5", ","] {
            assert_eq!(MailboxName::from_fields(&name.fields(attributes)), Some((name, attributes)));
        }
        for fields in ["", ",zone=eu", ",m=", ",m=x", "!2,m=1f"] {
            assert_eq!(MailboxName::from_fields(fields), None, "{fields}");
        }
    }
}
