//! Delivers requests to yield, which ask a leader to step down or a waiting candidate to requeue. The key of each
//! record names a mailbox, which is the key `<root>/.mailboxes/<name>`. A session has one mailbox for each [`Slot`], and
//! watches their common prefix.
//!
//! A sender puts the value `<create revision of the record> <request>` in the mailbox. A watch reports every
//! put, so requests to different records do not overwrite each other. The mailbox key is attached to the
//! sender's lease, and is deleted at the sender's next renewal.

use std::fmt;
use std::sync::atomic::Ordering::Relaxed;

use election_core::{ErrorKind, Operation, Result};
use etcd_client::{GetOptions, PutOptions, Txn, TxnOp};
use tokio::sync::mpsc;

use crate::record::{RecordId, Slot};
use crate::shared::Etcd;
use crate::watch::{Change, KeyRange, WatchEvent, WatchSpec};
use crate::{error, record, requests};

/// The mailboxes of a session, whose names begin with the same three random bytes. If two sessions pick the same bytes, no
/// harm is done: each session ignores requests for the other's records.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mailboxes([u8; 3]);

impl Mailboxes {
    pub(crate) fn random() -> Self {
        Self(rand::random())
    }

    pub(crate) fn name(self, Slot(slot): Slot) -> MailboxName {
        let [a, b, c] = self.0;
        MailboxName(u32::from_be_bytes([a, b, c, slot]))
    }
}

/// Formats the common prefix of the names.
impl fmt::Display for Mailboxes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// The name of a mailbox. Together with a create revision, it identifies one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MailboxName(u32);

impl MailboxName {
    fn parse(name: &str) -> Option<Self> {
        u32::from_str_radix(name, 16).ok().map(Self)
    }

    /// Returns the suffix that follows the id in a record's key: `,m=<name>`, then `,<attributes>` if there
    /// are any.
    pub(crate) fn fields(self, attributes: &str) -> String {
        let comma = if attributes.is_empty() { "" } else { "," };
        format!(",m={self}{comma}{attributes}")
    }

    /// Parses the output of [`fields`](Self::fields). Returns `None` for the records of Go's candidates, and
    /// for the records of a process that has no permission to read its mailbox.
    pub(crate) fn from_fields(fields: &str) -> Option<(Self, &str)> {
        let fields = fields.strip_prefix(",m=")?;
        let (name, attributes) = fields.split_once(',').unwrap_or((fields, ""));
        Some((Self::parse(name)?, attributes))
    }

    /// Returns the identifier by which `election_core` addresses a candidacy. The record's etcd key cannot be
    /// the identifier, because keys are reused.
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

/// Watches the mailboxes from revision `from`, and calls `deliver` with the receiver and the text of each request.
pub(crate) async fn receive(
    etcd: &Etcd,
    own: Mailboxes,
    mut from: i64,
    deliver: impl Fn(RecordId, &str),
) -> ! {
    let prefix = prefix(etcd);
    loop {
        let (sender, mut events) = mpsc::unbounded_channel();
        let key = format!("{prefix}{own}").into_bytes();
        let spec = WatchSpec { key: key.clone(), range: KeyRange::Prefix, from, deletes_only: false };
        let _watch = etcd.watches.watch_passively(spec, move |event| drop(sender.send(event)));
        loop {
            match events.recv().await {
                Some(WatchEvent::Changes(changes)) => {
                    for (id, request) in changes.iter().filter_map(|change| parse_request(&key, change)) {
                        deliver(id, request);
                    }
                }
                Some(WatchEvent::Watching(_)) => etcd.is_mailbox_denied.store(false, Relaxed),
                // Requests may be lost during the interruption, but their senders repeat them.
                Some(WatchEvent::Interrupted) => {}
                Some(WatchEvent::Compacted) => break,
                Some(WatchEvent::Refused(error)) => {
                    // etcd also denies a watch if the auth token is stale. A read refreshes the token, so it
                    // shows whether the permission is really missing.
                    let read = requests::get(
                        &etcd.servers,
                        Operation::Observe,
                        etcd.timeouts(),
                        &key,
                        GetOptions::new().with_prefix(),
                    );
                    let is_denied =
                        read.await.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
                    if is_denied && !etcd.is_mailbox_denied.swap(true, Relaxed) {
                        tracing::warn!(
                            %error,
                            "etcd: no permission to watch for step-down requests, so this process ignores leadership transfers, \
                             priorities and shard rebalancing. If you use those features, run `{}` and restart this process",
                            error::grant_command("readwrite", &prefix)
                        );
                    }
                }
                // The coordinator is closed.
                None => std::future::pending::<!>().await,
            }
        }
        from = 0;
    }
}

/// Decodes a put to a mailbox whose key begins with `prefix`.
fn parse_request<'a>(prefix: &[u8], change: &'a Change) -> Option<(RecordId, &'a str)> {
    let slot = u8::from_str_radix(str::from_utf8(change.key.strip_prefix(prefix)?).ok()?, 16).ok()?;
    let (created, request) = str::from_utf8(&change.put.as_ref()?.value).ok()?.split_once(' ')?;
    Some((RecordId { created: created.parse().ok()?, slot: Slot(slot) }, request))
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
