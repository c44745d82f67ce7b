//! The Leases that belong to a session: one that shows that its waiting candidates are alive, and one for each large
//! value. Safety depends on neither.

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use election_core::Result;
use election_core::backend::log_due;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::ResourceExt;
use kube::api::ObjectMeta;

use crate::api::{Api, Selector};
use crate::clock::{renew_time, whole_seconds};
use crate::lease::Record;

/// The label with the session's id.
const SESSION: &str = "election/session";
/// Selects the Leases without that label, which may be those of elections.
pub(crate) const NOT_OF_A_SESSION: &str = "!election/session";
/// The annotation with a value in base64.
const VALUE: &str = "election/value";

/// The largest value that waits in the election's Lease, where every renewal would copy it to every candidate.
pub(crate) const MAX_QUEUED_VALUE_BYTES: usize = 256;

/// Creates or renews the Lease of a session. `last` is what the previous call returned.
pub(crate) async fn renew(
    api: &Api,
    (session, ttl): (&str, Duration),
    owner: Option<&OwnerReference>,
    mut last: Option<Lease>,
) -> Result<Lease> {
    loop {
        let previous = last.as_ref().and_then(|lease| lease.spec.as_ref()?.renew_time.as_ref());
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

/// Returns something that changes with each renewal of a session.
pub(crate) async fn version(api: &Api, session: &str) -> Result<Option<String>> {
    Ok(api.read(&name(session)).await?.and_then(|lease| lease.metadata.resource_version))
}

pub(crate) async fn store_value(
    api: &Api,
    record: &Record,
    value: &[u8],
    owner: Option<&OwnerReference>,
) -> Result<()> {
    let mut lease = Lease { metadata: metadata(value_name(record), &record.session, owner), spec: None };
    lease.annotations_mut().insert(VALUE.into(), BASE64_STANDARD.encode(value));
    api.create(&lease).await.map(drop)
}

/// Returns the value of a record, or `None` if it was deleted because the record has been removed.
pub(crate) async fn value(api: &Api, record: &Record) -> Result<Option<Vec<u8>>> {
    if let Some(value) = &record.value {
        return Ok(Some(value.0.clone()));
    }
    let lease = api.read(&value_name(record)).await?;
    Ok(lease.and_then(|lease| BASE64_STANDARD.decode(lease.annotations().get(VALUE)?).ok()))
}

pub(crate) async fn delete_value(api: &Api, record: &Record) -> Result<()> {
    api.delete(&value_name(record)).await
}

/// Deletes all Leases that belong to a session.
pub(crate) async fn delete(api: &Api, session: &str) -> Result<()> {
    for lease in api.list(Selector::Labels(&format!("{SESSION}={session}"))).await?.0 {
        api.delete(&lease.name_any()).await?;
    }
    Ok(())
}

/// Deletes the Leases of a session that has expired, in the background. If that fails, they go with their pod.
pub(crate) fn delete_expired(api: &Api, session: &str) {
    let (api, session) = (api.clone(), session.to_owned());
    tokio::spawn(async move {
        if let Err(error) = delete(&api, &session).await
            && log_due(&error.reason())
        {
            tracing::warn!(%error, session, "cannot delete the Leases of an expired session");
        }
    });
}

fn name(session: &str) -> String {
    format!("election-session-{session}")
}

fn value_name(record: &Record) -> String {
    format!("election-value-{}-{}", record.session, record.serial)
}

fn metadata(name: String, session: &str, owner: Option<&OwnerReference>) -> ObjectMeta {
    ObjectMeta {
        name: Some(name),
        labels: Some([(SESSION.into(), session.into())].into()),
        owner_references: owner.map(|owner| vec![owner.clone()]),
        ..ObjectMeta::default()
    }
}
