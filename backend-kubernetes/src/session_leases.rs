//! The Leases that belong to a session: a heartbeat Lease, which shows that the session's waiting candidates are
//! alive, and one Lease for each large candidate value. Safety depends on neither.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use election_core::Result;
use election_core::backend::{ErrorExt, should_log};
use tokio::time::sleep;

use crate::api::{Api, Selector};
use crate::clock::{renew_time, whole_seconds};
use crate::lease::Record;
use crate::object::{Lease, LeaseSpec, ObjectMeta, OwnerReference};

/// The label with the session's id.
const SESSION: &str = "election/session";
/// Selects the Leases without the session label. Only these can be election Leases.
pub(crate) const NOT_OF_A_SESSION: &str = "!election/session";
/// The key of the annotation with a base64-encoded value, and of the label that marks a Lease with that annotation.
const VALUE: &str = "election/value";

/// The maximum number of sessions in one label selector. Proxies limit a URL to 8 KiB.
const MAX_SELECTED: usize = 256;

/// The largest value that a waiting candidate stores in the election's Lease. Every renewal sends that Lease to
/// every candidate, so larger values are stored separately.
pub(crate) const MAX_QUEUED_VALUE_BYTES: usize = 256;

/// Creates or renews the Lease of a session. `last` is what the previous call returned.
pub(crate) async fn renew(
    api: &Api,
    (session, ttl): (&str, Duration),
    owner: Option<&OwnerReference>,
    mut last: Option<Lease>,
) -> Result<Lease> {
    loop {
        let previous = last.as_ref().and_then(|lease| lease.spec.as_ref()?.renew_time.as_deref());
        let spec = Some(LeaseSpec {
            holder_identity: Some(owner.map_or(session, |pod| &pod.name).into()),
            lease_duration_seconds: Some(whole_seconds(ttl)),
            renew_time: Some(renew_time(previous)),
            ..LeaseSpec::default()
        });
        let stored = match last {
            Some(last) => api.replace(Lease { spec, ..last }).await?,
            None => api.create(&Lease { metadata: metadata(name(session), session, owner), spec }).await?,
        };
        match stored {
            Some(stored) => return Ok(stored),
            None => last = api.read(&name(session)).await?,
        }
    }
}

/// Returns the `resourceVersion` of a session's Lease, which changes with each renewal.
async fn version(api: &Api, session: &str) -> Result<Option<String>> {
    Ok(api.read(&name(session)).await?.and_then(|lease| lease.metadata.resource_version))
}

/// Returns the [`version`] of each of `sessions` that has a Lease, in one request. The result may include other
/// sessions too.
pub(crate) async fn versions(api: &Api, sessions: &BTreeSet<String>) -> Result<HashMap<String, String>> {
    // A damaged record must not make the selector invalid.
    let ids: Vec<&str> = sessions.iter().map(String::as_str).filter(|id| is_session_id(id)).collect();
    let (leases, _) = match ids.len() {
        0 => return Ok(HashMap::new()),
        // Selecting by name saves the server a scan of the namespace.
        1 => api.list(Selector::Name(&name(ids[0]))).await?,
        2..=MAX_SELECTED => {
            let labels = format!("{SESSION} in ({}),!{VALUE}", ids.join(","));
            api.list(Selector::Labels(&labels)).await?
        }
        _ => api.list(Selector::Labels(&format!("{SESSION},!{VALUE}"))).await?,
    };
    let version = |lease: Lease| {
        let session =
            lease.metadata.labels.get(SESSION).filter(|session| lease.metadata.name == name(session))?;
        Some((session.clone(), lease.metadata.resource_version?))
    };
    Ok(leases.into_iter().filter_map(version).collect())
}

pub(crate) async fn store_value(
    api: &Api,
    record: &Record,
    value: &[u8],
    owner: Option<&OwnerReference>,
) -> Result<()> {
    let mut lease = Lease { metadata: metadata(value_name(record), &record.session, owner), spec: None };
    lease.metadata.labels.insert(VALUE.into(), "true".into());
    lease.metadata.annotations.insert(VALUE.into(), BASE64_STANDARD.encode(value));
    api.create(&lease).await.map(drop)
}

/// Returns the value of a record, or `None` if the record is damaged or has been removed.
pub(crate) async fn value(api: &Api, record: &Record) -> Result<Option<Vec<u8>>> {
    if let Some(value) = &record.value {
        return Ok(Some(value.0.clone()));
    }
    if !is_session_id(&record.session) {
        return Ok(None);
    }
    let lease = api.read(&value_name(record)).await?;
    Ok(lease.and_then(|lease| BASE64_STANDARD.decode(lease.metadata.annotations.get(VALUE)?).ok()))
}

pub(crate) async fn delete_value(api: &Api, record: &Record) -> Result<()> {
    api.delete(&value_name(record)).await
}

/// Deletes all Leases that belong to a session. Without the permission, leaves those that a pod owns.
pub(crate) async fn delete(api: &Api, session: &str) -> Result<()> {
    delete_all(api, list(api, session).await?).await
}

/// Deletes a session's Leases in the background, unless the session renews its heartbeat Lease within `wait`. A
/// session that has lost one record may still be waiting in other elections. If the deletion fails, Kubernetes
/// deletes the Leases together with their pod.
pub(crate) fn delete_if_dead(api: &Api, session: &str, wait: Duration) {
    let api = api.clone();
    let session = session.to_owned();
    tokio::spawn(async move {
        if let Err(error) = delete_unless_renewed(&api, &session, wait).await
            && should_log(&error.reason())
        {
            tracing::warn!(%error, session, "cannot delete the Leases of an expired session");
        }
    });
}

async fn delete_unless_renewed(api: &Api, session: &str, wait: Duration) -> Result<()> {
    // List the Leases before waiting, so that a value that is stored during the wait is not deleted.
    let leases = list(api, session).await?;
    if leases.is_empty() {
        return Ok(());
    }
    let before = leases
        .iter()
        .find(|lease| lease.metadata.name == name(session))
        .and_then(|lease| lease.metadata.resource_version.clone());
    sleep(wait).await;
    if version(api, session).await? == before {
        delete_all(api, leases).await?;
    }
    Ok(())
}

async fn list(api: &Api, session: &str) -> Result<Vec<Lease>> {
    Ok(api.list(Selector::Labels(&format!("{SESSION}={session}"))).await?.0)
}

async fn delete_all(api: &Api, leases: Vec<Lease>) -> Result<()> {
    for lease in leases {
        if lease.metadata.owner_references.is_empty() {
            api.delete(&lease.metadata.name).await?;
        } else {
            // The Role may lack `delete`. Kubernetes then deletes the Lease together with its pod.
            api.delete_if_permitted(&lease.metadata.name).await?;
        }
    }
    Ok(())
}

pub(crate) fn is_session_id(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn name(session: &str) -> String {
    format!("election-session-{session}")
}

fn value_name(record: &Record) -> String {
    format!("election-value-{}-{}", record.session, record.serial)
}

fn metadata(name: String, session: &str, owner: Option<&OwnerReference>) -> ObjectMeta {
    ObjectMeta {
        name,
        labels: [(SESSION.into(), session.into())].into(),
        owner_references: owner.into_iter().cloned().collect(),
        ..ObjectMeta::default()
    }
}
