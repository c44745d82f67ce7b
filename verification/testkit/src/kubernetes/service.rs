//! [`KubernetesService`]: an administrator's client that reads and edits the Leases of one namespace.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use election::kubernetes::lease_name;
use election_core::ElectionName;
use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::coordination::v1::Lease;
use kube::{Api, ResourceExt};
use serde_json::Value;
use tokio::time::timeout;

use super::{
    access::{Access, Rule},
    api_server::Kubernetes,
};
use crate::{
    Record, Servers,
    service::{Service, Used, slowed},
};

/// The smallest Role of a candidate. The tests give their candidates no other rights.
pub const CANDIDATE_RIGHTS: Rule<'static> =
    ("coordination.k8s.io", "leases", &["list", "watch", "create", "update", "delete"]);

/// The annotations of an election's Lease, and the label of the Leases that belong to a session.
const HOLDER: &str = "election/holder";
const QUEUE: &str = "election/queue";
const SESSION: &str = "election/session";

/// Kubernetes API servers, and sessions on them. It has a namespace of its own, and so ignores roots.
pub struct KubernetesService {
    servers: Used<Kubernetes>,
    ttl: Duration,
    admin: Access,
    /// The candidates' URL, without hosts.
    url: String,
    /// One for each server.
    leases: Vec<Api<Lease>>,
}

impl KubernetesService {
    /// These servers, with sessions of that TTL.
    ///
    /// # Errors
    /// When the first server does not answer.
    pub async fn over(servers: impl Into<Used<Kubernetes>>, ttl: Duration) -> Result<Self> {
        let servers: Used<Kubernetes> = servers.into();
        let admin = servers.namespace().await?;
        let candidate = admin.service_account("candidate", &[CANDIDATE_RIGHTS]).await?;
        let (group, resource, verbs) = CANDIDATE_RIGHTS;
        let mut leases = Vec::new();
        for endpoint in servers.endpoints() {
            candidate.at(&endpoint).await_right(group, resource, verbs[0]).await?;
            // A client ends with its runtime, and tests that share this service have one each.
            let runtime = election_core::backend::runtime();
            let _entered = runtime.enter();
            leases.push(Api::default_namespaced(admin.at(&endpoint).client()?));
        }
        Ok(Self { url: candidate.url()?, servers, ttl, admin, leases })
    }

    /// Asks the servers that run in turn, until one answers.
    async fn ask<T, F>(&self, question: impl Fn(Api<Lease>) -> F) -> Result<T>
    where
        F: Future<Output = kube::Result<T>>,
    {
        let mut failure = "none runs".to_owned();
        for i in (0..self.servers.nodes()).filter(|i| self.servers.node(*i).can_answer()) {
            match timeout(slowed(Duration::from_secs(3)), question(self.leases[i].clone())).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) => failure = error.to_string(),
                Err(error) => failure = error.to_string(),
            }
        }
        bail!("timed out: no API server has answered: {failure}")
    }

    /// Removes the candidates whose records `goes` accepts. Returns whether there were any.
    async fn remove_from(&self, name: &str, goes: &(dyn Fn(&Record) -> bool + Sync)) -> Result<bool> {
        loop {
            let lease = self.ask(async |leases| leases.get_opt(name).await).await?;
            let Some(mut lease) = lease else { return Ok(false) };
            if !records(&lease)?.iter().any(goes) {
                return Ok(false);
            }
            if holder(&lease)?.as_ref().is_some_and(goes) {
                lease.spec.get_or_insert_default().holder_identity = Some(String::new());
            }
            let mut queue = queue(&lease)?;
            queue.retain(|entry| !goes(&record(entry)));
            lease.annotations_mut().insert(QUEUE.to_owned(), Value::from(queue).to_string());
            let lease = &lease;
            let replaced =
                self.ask(async |leases| match leases.replace(name, &Default::default(), lease).await {
                    Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
                    answer => answer.map(|_| true),
                });
            if replaced.await? {
                return Ok(true);
            }
        }
    }

    async fn delete_lease(&self, name: &str) -> Result<()> {
        self.ask(async |leases| match leases.delete(name, &Default::default()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            answer => answer.map(drop),
        })
        .await
    }

    /// Deletes a Lease that belongs to the session, or removes the session's candidates from one of an election.
    async fn end_session_in(&self, lease: Lease, session: i64) -> Result<()> {
        let is_own = |record: &Record| record.session == session;
        match lease.labels().get(SESSION) {
            Some(owner) if number(owner) == session => self.delete_lease(&lease.name_any()).await,
            None if records(&lease)?.iter().any(is_own) => {
                self.remove_from(&lease.name_any(), &is_own).await.map(drop)
            }
            _ => Ok(()),
        }
    }
}

/// A number for a session, whose id is text.
fn number(session: &str) -> i64 {
    let mut hasher = DefaultHasher::new();
    session.hash(&mut hasher);
    hasher.finish().cast_signed()
}

/// As on Raft, its value is the candidate's id, and its order is the token, which a waiting candidate does not have.
fn record(entry: &Value) -> Record {
    let text = |field: &str| entry[field].as_str().unwrap_or_default();
    Record {
        key: format!("{}_{}-{}", text("id"), text("session"), entry["serial"]),
        value: text("id").into(),
        session: number(text("session")),
        order: entry["token"].as_i64().unwrap_or(0),
    }
}

fn holder(lease: &Lease) -> Result<Option<Record>> {
    let identity = lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_deref());
    let Some(identity) = identity.filter(|identity| !identity.is_empty()) else { return Ok(None) };
    let entry = lease.annotations().get(HOLDER).map(|entry| serde_json::from_str(entry)).transpose()?;
    // client-go's holder has no entry.
    let id = identity.rsplit_once('_').map_or(identity, |(id, _)| id);
    let foreign = Record { key: identity.into(), value: id.into(), session: number(identity), order: 0 };
    Ok(Some(entry.as_ref().map(record).filter(|ours| ours.key == identity).unwrap_or(foreign)))
}

fn queue(lease: &Lease) -> Result<Vec<Value>> {
    Ok(serde_json::from_str(lease.annotations().get(QUEUE).map_or("[]", String::as_str))?)
}

fn records(lease: &Lease) -> Result<Vec<Record>> {
    Ok(holder(lease)?.into_iter().chain(queue(lease)?.iter().map(record)).collect())
}

#[async_trait]
impl Service for KubernetesService {
    fn url(&self, authority: &str, _root: &str) -> String {
        // The default timeout goes with the default TTL.
        let timeout = slowed(Duration::from_secs(1)).max(self.ttl * 4 / 15).as_millis();
        let url = self.url.replacen("://", &format!("://{authority}"), 1);
        format!("{url}&ttl={}ms&timeout={timeout}ms", self.ttl.as_millis())
    }

    fn servers(&self) -> &Servers {
        &self.servers
    }

    /// No API server leads the others; this is the one beside the etcd member that leads.
    async fn leader(&self) -> Result<usize> {
        self.servers.etcd().leader().await
    }

    async fn promote(&self, _i: usize) -> Result<()> {
        bail!("no API server leads the others")
    }

    async fn ready(&self) -> Result<()> {
        self.servers.wait_ready().await
    }

    fn ttl(&self) -> Duration {
        self.ttl
    }

    fn failover_bound(&self) -> Duration {
        // One TTL and the drift for a dead holder, and up to two for dead candidates that wait behind it.
        self.ttl.mul_f64(2.02) + Duration::from_millis(200)
    }

    async fn records(&self, _root: &str, election: &ElectionName) -> Result<Vec<Record>> {
        let name = &lease_name(election.as_str());
        let lease = self.ask(async |leases| leases.get_opt(name).await).await?;
        lease.as_ref().map_or(Ok(Vec::new()), records)
    }

    async fn delete(&self, election: &ElectionName, record: &Record) -> Result<bool> {
        self.remove_from(&lease_name(election.as_str()), &|other| other.key == record.key).await
    }

    async fn remove(&self, _root: &str, election: &ElectionName) -> Result<()> {
        self.delete_lease(&lease_name(election.as_str())).await
    }

    async fn end_session(&self, session: i64) -> Result<()> {
        let leases = self.ask(async |leases| leases.list(&Default::default()).await).await?.items;
        let ended: Vec<_> = leases.into_iter().map(|lease| self.end_session_in(lease, session)).collect();
        stream::iter(ended).buffer_unordered(16).try_collect().await
    }

    fn kubeconfig(&self) -> Result<Option<PathBuf>> {
        self.admin.kubeconfig().map(Some)
    }

    async fn watches(&self) -> Result<usize> {
        // This includes the servers' own watches, whose number is constant.
        let labels = [r#"resource="leases""#, r#"verb="WATCH""#];
        let mut watches = 0;
        for i in 0..self.servers.nodes() {
            let metrics = self.servers.metrics(i).await?;
            let gauges = metrics.lines().filter(|line| line.starts_with("apiserver_longrunning_"));
            for gauge in gauges.filter(|line| labels.iter().all(|label| line.contains(label))) {
                watches += gauge.rsplit(' ').next().context("an empty line")?.parse::<usize>()?;
            }
        }
        Ok(watches)
    }
}
