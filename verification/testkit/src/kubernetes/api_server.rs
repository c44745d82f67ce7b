//! [`Kubernetes`]: the API servers and their etcd.

use std::{
    fs,
    os::unix::fs::symlink,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result};
use futures::future::try_join_all;
use kube::core::Request as KubeRequest;
use serde_json::{Value, json};
use tokio::{sync::OnceCell, time::timeout};

use super::access::Access;
use crate::{
    READY_WITHIN,
    etcd::{Etcd, EtcdOptions},
    need,
    net::Host,
    server::{Extra, Launch, Servers},
    tls::Certificates,
    until,
};

/// The administrator's bearer token. The servers listen only on loopback or in a test's own network.
const ADMIN_TOKEN: &str = "testkit";

/// Logs the requests of all users but the servers themselves, once each: a watch when it begins, others when they end.
const AUDIT_POLICY: &str = "\
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- level: None
  users: [system:apiserver]
- level: Metadata
";

/// How a [`Kubernetes`] is started. The default is one API server of the current release on loopback.
#[derive(Clone, Debug)]
#[must_use]
pub struct KubernetesOptions {
    hosts: Vec<Arc<Host>>,
    etcd: EtcdOptions,
    extra: Extra,
    previous: bool,
    audited: bool,
}

impl Default for KubernetesOptions {
    fn default() -> Self {
        let (hosts, etcd) = (vec![Host::loopback()], EtcdOptions::new());
        Self { hosts, etcd, extra: Extra::default(), previous: false, audited: false }
    }
}

impl KubernetesOptions {
    /// One API server with default settings.
    pub fn new() -> Self {
        Self::default()
    }

    /// That many API servers on loopback.
    pub fn nodes(self, nodes: usize) -> Self {
        Self { hosts: vec![Host::loopback(); nodes], ..self }
    }

    /// One API server and one etcd member on each host, as kubeadm sets them up.
    pub fn on(self, hosts: Vec<Arc<Host>>) -> Self {
        Self { etcd: self.etcd.on(hosts.clone()), hosts, ..self }
    }

    /// The etcd cluster. If it has a member for each API server, each of these uses only its own.
    pub fn etcd(self, etcd: EtcdOptions) -> Self {
        Self { etcd, ..self }
    }

    /// The release before the current one, until [`Kubernetes::upgrade`].
    pub fn previous(self) -> Self {
        Self { previous: true, ..self }
    }

    /// Keeps an audit log, for [`Kubernetes::requests`].
    pub fn audited(self) -> Self {
        Self { audited: true, ..self }
    }

    /// One more flag, e.g. `--min-request-timeout=1`.
    pub fn flag(mut self, flag: impl Into<String>) -> Self {
        self.extra.push(None, flag);
        self
    }

    /// One more flag for server `i`. If a flag is given twice, the last one wins.
    pub fn flag_of(mut self, i: usize, flag: impl Into<String>) -> Self {
        self.extra.push(Some(i), flag);
        self
    }
}

/// One request, as the audit log has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// `admin`, or `system:serviceaccount:<namespace>:<name>`.
    pub user: String,
    /// As in a Role: `get`, `watch`, `update`, ….
    pub verb: String,
    /// As in a Role: `leases`, `pods`, ….
    pub resource: String,
    /// The object's name; empty for a collection.
    pub name: String,
    /// The HTTP status of the answer.
    pub code: u16,
}

/// Running API servers, ended when dropped. Kill, pause and restart them as [`Servers`].
#[derive(Debug, derive_more::Deref)]
pub struct Kubernetes {
    #[deref]
    servers: Servers,
    etcd: Etcd,
    certificates: Certificates,
    namespaces: AtomicU32,
}

impl Kubernetes {
    /// The one audited API server of this test program, started by the first call. It ends with the program.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn shared() -> Result<&'static Self> {
        // A static is never dropped; the next test process removes the folders.
        static SERVER: OnceCell<Kubernetes> = OnceCell::const_new();
        SERVER.get_or_try_init(|| Self::start(KubernetesOptions::new().audited())).await
    }

    /// Starts etcd and the API servers, and waits until they are ready.
    ///
    /// # Errors
    /// When kube-apiserver is not installed, ends by itself (its log is in the message) or is not ready in time.
    pub async fn start(options: KubernetesOptions) -> Result<Self> {
        need::require(need::Tool::Kubernetes)?;
        let mut kubernetes = Self {
            servers: Servers::new("kubernetes-", &options.hosts, 6443)?,
            etcd: Etcd::start(options.etcd.clone()).await?,
            certificates: Certificates::new("unused")?,
            namespaces: AtomicU32::new(0),
        };
        let folder = kubernetes.folder();
        fs::write(folder.join("tokens.csv"), format!("{ADMIN_TOKEN},admin,admin,system:masters\n"))?;
        fs::write(folder.join("audit.yaml"), AUDIT_POLICY)?;
        for i in 0..options.hosts.len() {
            kubernetes
                .install(i, if options.previous { need::PREVIOUS_API_SERVER } else { need::API_SERVER })?;
            kubernetes.servers.start(kubernetes.launch(i, &options))?;
            // One after the other: servers that create the built-in objects at the same time may end over a conflict.
            kubernetes.wait_ready_of(i).await?;
        }
        Ok(kubernetes)
    }

    /// Server `i` is started through this link, so that an upgrade can replace its program.
    fn program(&self, i: usize) -> PathBuf {
        self.folder().join(format!("kube-apiserver-{i}"))
    }

    fn install(&self, i: usize, program: &str) -> Result<()> {
        let _ = fs::remove_file(self.program(i));
        let program = need::kubernetes(program).context("no kube-apiserver: cargo xtask setup")?;
        Ok(symlink(program, self.program(i))?)
    }

    fn launch(&self, i: usize, options: &KubernetesOptions) -> Launch {
        let (address, folder) = (self.address(i), self.folder());
        let path = |path: PathBuf| path.display().to_string();
        let (certificate, key) = (self.certificates.server_certificate(), self.certificates.server_key());
        let members = self.etcd.endpoints();
        let members = if members.len() == options.hosts.len() { &members[i..=i] } else { &members };
        let etcd = members.iter().map(|endpoint| format!("http://{endpoint}"));
        let mut settings = vec![
            ("etcd-servers", etcd.collect::<Vec<_>>().join(",")),
            ("bind-address", address.ip().to_string()),
            ("secure-port", address.port().to_string()),
            // Nobody dials this address (RFC 5737), but the server wants one, and finds none without a default route.
            ("advertise-address", "192.0.2.1".to_owned()),
            ("endpoint-reconciler-type", "none".to_owned()),
            ("service-cluster-ip-range", "10.96.0.0/24".to_owned()),
            ("tls-cert-file", path(certificate.clone())),
            ("tls-private-key-file", path(key.clone())),
            ("token-auth-file", path(folder.join("tokens.csv"))),
            ("authorization-mode", "RBAC".to_owned()),
            ("service-account-issuer", "https://kubernetes.default.svc".to_owned()),
            ("service-account-key-file", path(certificate)),
            ("service-account-signing-key-file", path(key)),
            // It refuses Pods until a controller has given their namespace a service account.
            ("disable-admission-plugins", "ServiceAccount".to_owned()),
        ];
        if options.audited {
            settings.push(("audit-policy-file", path(folder.join("audit.yaml"))));
            settings.push(("audit-log-path", path(self.audit_log(i))));
        }
        let flags = settings.into_iter().map(|(name, value)| format!("--{name}={value}"));
        // Fewer garbage collections make the start cheaper; the benches name this value in their report.
        // Without NO_PROXY, Go would use an HTTP proxy to reach etcd.
        let env = [("GOGC", "300"), ("NO_PROXY", "*")];
        Launch {
            name: format!("kube-apiserver-{i}"),
            program: self.program(i),
            args: flags.chain(options.extra.of(i)).collect(),
            env: env.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            log: folder.join(format!("n{i}.log")),
            host: options.hosts[i].clone(),
        }
    }

    fn audit_log(&self, i: usize) -> PathBuf {
        self.folder().join(format!("audit-{i}.jsonl"))
    }

    /// The etcd behind them.
    pub fn etcd(&self) -> &Etcd {
        &self.etcd
    }

    /// The administrator's access to a namespace, which need not exist, at the first server.
    pub fn admin(&self, namespace: &str) -> Access {
        Access::new(&self.certificates, &self.endpoints()[0], namespace, ADMIN_TOKEN)
    }

    /// Creates a namespace that no other test uses, and returns the administrator's access to it.
    ///
    /// # Errors
    /// When the first server does not answer.
    pub async fn namespace(&self) -> Result<Access> {
        let name = &format!("test-{}", self.namespaces.fetch_add(1, Ordering::Relaxed));
        let access = self.admin(name);
        access.post("/api/v1/namespaces", &json!({ "metadata": { "name": name } })).await?;
        Ok(access)
    }

    /// Starts a server again, after a kill if it still runs, and waits until it is ready.
    ///
    /// # Errors
    /// When it is not ready in time.
    pub async fn restart(&self, i: usize) -> Result<()> {
        self.restart_unready(i)?;
        self.wait_ready_of(i).await
    }

    /// Restarts a server with the current release.
    ///
    /// # Errors
    /// When it is not ready in time.
    pub async fn upgrade(&self, i: usize) -> Result<()> {
        self.install(i, need::API_SERVER)?;
        self.restart(i).await
    }

    /// Waits until every API server is ready.
    ///
    /// # Errors
    /// When one has ended, or is not ready in time.
    pub async fn wait_ready(&self) -> Result<()> {
        try_join_all((0..self.nodes()).map(|i| self.wait_ready_of(i))).await.map(drop)
    }

    async fn wait_ready_of(&self, i: usize) -> Result<()> {
        let (node, client) = (self.node(i), self.client_of(i)?);
        // The start of an API server is several times as long as that of other servers.
        let ready = until(format!("{} to be ready", node.name()), READY_WITHIN * 3, || async {
            node.expect_not_ended()?;
            let ready = page(&client, "/readyz").await.is_ok();
            if !ready {
                // Each question runs all of the server's health checks.
                tokio::time::sleep(Duration::from_millis(150)).await;
            }
            Ok(ready.then_some(()))
        });
        ready
            .await
            .with_context(|| format!("SET-UP: the server did not start; its log ends:\n{}", node.log_tail()))
    }

    fn client_of(&self, i: usize) -> Result<kube::Client> {
        self.admin("default").at(&self.endpoints()[i]).client()
    }

    /// One server's release, e.g. `v1.34.3`.
    ///
    /// # Errors
    /// When the server does not answer.
    pub async fn version(&self, i: usize) -> Result<String> {
        Ok(self.client_of(i)?.apiserver_version().await?.git_version)
    }

    /// One server's metrics, in Prometheus' text format.
    ///
    /// # Errors
    /// When the server does not answer.
    pub async fn metrics(&self, i: usize) -> Result<String> {
        page(&self.client_of(i)?, "/metrics").await
    }

    /// The requests so far that concern a namespace, server by server. A server logs a request just after its answer.
    ///
    /// # Errors
    /// When the servers are not [`audited`](KubernetesOptions::audited).
    pub fn requests(&self, namespace: &str) -> Result<Vec<Request>> {
        let logs = (0..self.nodes()).map(|i| fs::read_to_string(self.audit_log(i)));
        let log = logs.collect::<Result<String, _>>().context("no audit log")?;
        let marker = format!(r#""namespace":"{namespace}""#);
        // The last line may be incomplete.
        let lines = log.lines().filter(|line| line.contains(&marker));
        let events = lines.filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let counted = events.filter(|event| event["verb"] != "watch" || event["stage"] == "ResponseStarted");
        let requests = counted.map(|event| Request {
            user: text(&event["user"]["username"]),
            verb: text(&event["verb"]),
            resource: text(&event["objectRef"]["resource"]),
            name: text(&event["objectRef"]["name"]),
            code: event["responseStatus"]["code"].as_u64().and_then(|code| code.try_into().ok()).unwrap_or(0),
        });
        Ok(requests.collect())
    }
}

/// Fetches a page that is no API object. A paused server never answers, hence the timeout.
async fn page(client: &kube::Client, path: &str) -> Result<String> {
    let request = KubeRequest::new(path).list(&Default::default())?;
    Ok(timeout(Duration::from_secs(20), client.request_text(request)).await??)
}
