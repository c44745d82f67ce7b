//! [`LeaderLabel`]: a label on the leader's pod, so that a Service can route to it. Safety does not depend on it.

use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{ErrorExt, should_log};
use election_core::{ElectionName, ErrorKind, LeadershipHandle, Result};
use http::header::{ACCEPT, CONTENT_TYPE};
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::api::{Api, Selector, retry};
use crate::config::Config;
use crate::error::{error, invalid};
use crate::object::{List, PartialObject};
use crate::pod::Pod;

pub(crate) struct LeaderLabel {
    api: Api,
    /// The pod's namespace, which may differ from the Leases' namespace.
    pub(crate) namespace: String,
    pod: String,
    /// How often the leader corrects the labels.
    period: Duration,
    /// The leaderships in this process that may need a label. The mutex is held during each label change, so that
    /// a leadership's final change cannot undo the first change of its successor in the same process.
    leaderships: Mutex<Vec<LeadershipHandle>>,
}

impl LeaderLabel {
    pub(crate) fn new(api: &Api, config: &Config, current: Option<&Pod>) -> Result<Arc<Self>> {
        let named = config.pod.clone().map(|name| (api.namespace.to_string(), name));
        let Some((namespace, pod)) = named.or(current.map(|pod| (pod.namespace.clone(), pod.name.clone())))
        else {
            return Err(invalid(
                "`label=yes` requires a pod name, but no service account token provides one: set `pod=NAME`",
            ));
        };
        let period = config.session.ttl;
        Ok(Arc::new(Self { api: api.clone(), namespace, pod, period, leaderships: Mutex::default() }))
    }

    /// Checks that the name of a Lease fits into the key of a label.
    pub(crate) fn check_name(&self, lease: &str) -> Result<()> {
        if lease.len() > 63 {
            let why = format!("the election's name has {} bytes, but a label allows only 63", lease.len());
            return Err(invalid(format!(
                "cannot label the pod {}: {why}: use a shorter election name",
                self.pod
            )));
        }
        Ok(())
    }

    /// Keeps the label on this pod, and off all others, until the leadership ends.
    ///
    /// A leader that crashes or is partitioned cannot remove its own label, so its successor removes it. The
    /// successor checks repeatedly, because a request from the former leader may arrive late.
    pub(crate) async fn keep(self: Arc<Self>, lease: String, leadership: LeadershipHandle) {
        self.leaderships.lock().await.push(leadership.clone());
        loop {
            let is_last = leadership.check().is_err();
            self.update(&lease, leadership.election()).await;
            if is_last {
                return;
            }
            let _ = timeout(self.period, leadership.ended()).await;
        }
    }

    /// Removes the label from this pod, unless this process leads.
    ///
    /// A leader that crashed in this pod may have left the label behind, and its successor may not manage labels.
    pub(crate) async fn remove_stale(self: Arc<Self>, lease: String, election: ElectionName) {
        self.update(&lease, &election).await;
    }

    async fn update(&self, lease: &str, election: &ElectionName) {
        let key = format!("leader.election/{lease}");
        if let Err(error) = retry(self.period).run(|| self.correct(&key, election)).await
            && should_log(&error.reason())
        {
            tracing::warn!(%error, label = key, "cannot update the label of the leader's pod");
        }
    }

    async fn correct(&self, key: &str, election: &ElectionName) -> Result<()> {
        let mut leaderships = self.leaderships.lock().await;
        leaderships.retain(|leadership| leadership.check().is_ok());
        let Some(leadership) = leaderships.iter().find(|leadership| leadership.election() == election) else {
            return self.set(&self.pod, key, None).await.map(drop);
        };
        let request = http::Request::get(self.pods(&format!("?{}", Selector::Labels(key).query())))
            .header(ACCEPT, "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1");
        let labelled: List<PartialObject> =
            self.api.send(&self.action("list"), request.body(Vec::new())).await?;
        let labelled: Vec<_> = labelled.items.into_iter().flatten().map(|pod| pod.metadata.name).collect();
        // Check the leadership before each patch. After a slow request, the other labelled pod may be our successor.
        let leads = || leadership.check().is_ok();
        for other in labelled.iter().filter(|pod| **pod != self.pod && leads()) {
            self.set(other, key, None).await?;
        }
        if leads() && !labelled.contains(&self.pod) && !self.set(&self.pod, key, Some("true")).await? {
            let why = format!(
                "pod {} not found in namespace {}: check the `pod` setting",
                self.pod, self.namespace
            );
            return Err(error(ErrorKind::InvalidConfig, why));
        }
        Ok(())
    }

    /// Sets or removes a label. Returns whether the pod exists.
    async fn set(&self, pod: &str, key: &str, value: Option<&str>) -> Result<bool> {
        let request = http::Request::patch(self.pods(&format!("/{pod}")))
            .header(ACCEPT, "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1")
            .header(CONTENT_TYPE, "application/merge-patch+json")
            .body(json!({ "metadata": { "labels": { key: value } } }).to_string().into_bytes());
        Ok(self.api.send_unless::<IgnoredAny>(&[404], &self.action("patch"), request).await?.is_some())
    }

    /// Returns the path of the pods, followed by `rest`.
    fn pods(&self, rest: &str) -> String {
        format!("/api/v1/namespaces/{}/pods{rest}", self.namespace)
    }

    fn action(&self, verb: &str) -> String {
        format!("{verb} pods in namespace {}", self.namespace)
    }
}
