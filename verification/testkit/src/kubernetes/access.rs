//! [`Access`]: the credentials, API server address and namespace of a Kubernetes client.

use std::{
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    path::PathBuf,
    process::Command,
};

use anyhow::{Context, Result, ensure};
use kube::core::Request;
use serde_json::{Value, json};

use crate::{
    READY_WITHIN, need,
    tls::{self, Certificates},
    until,
};

/// A rule of a Role: the API group, the resource and the verbs.
pub type Rule<'a> = (&'a str, &'a str, &'a [&'a str]);

/// The name in the servers' certificate. Clients ask for it at whatever address they reach a server.
const SERVER_NAME: &str = "localhost";

/// Mounts the folder `$0` where a Pod has its service account, and runs the remaining arguments.
const AS_IN_A_POD: &str = r#"at=/var/run/secrets/kubernetes.io/serviceaccount
mount -t tmpfs pod /var/run && mkdir -p $at && mount --bind "$0" $at && exec "$@""#;

/// One user's access to one namespace at one address.
#[derive(Clone, Debug)]
pub struct Access {
    certificates: Certificates,
    endpoint: String,
    namespace: String,
    token: String,
}

impl Access {
    pub(super) fn new(certificates: &Certificates, endpoint: &str, namespace: &str, token: &str) -> Self {
        let (endpoint, namespace, token) = (endpoint.into(), namespace.into(), token.into());
        Self { certificates: certificates.clone(), endpoint, namespace, token }
    }

    /// The namespace.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The bearer token.
    pub fn token(&self) -> &str {
        &self.token
    }

    /// The certificates of the servers.
    pub fn certificates(&self) -> &Certificates {
        &self.certificates
    }

    /// The same at another `<ip>:<port>`: of another server, a proxy or a balancer.
    pub fn at(&self, endpoint: &str) -> Self {
        Self { endpoint: endpoint.to_owned(), ..self.clone() }
    }

    /// The same with another bearer token.
    pub fn with_token(&self, token: &str) -> Self {
        Self { token: token.to_owned(), ..self.clone() }
    }

    /// A client whose default namespace is this one, and which repeats no request. It belongs to the calling runtime.
    ///
    /// # Errors
    /// When the certificates cannot be read.
    pub fn client(&self) -> Result<kube::Client> {
        tls::install_default_provider();
        let mut config = kube::Config::new(format!("https://{}", self.endpoint).parse()?);
        config.default_namespace.clone_from(&self.namespace);
        config.root_cert = Some(vec![self.certificates.authority_der()?]);
        config.tls_server_name = Some(SERVER_NAME.to_owned());
        config.auth_info.token = Some(self.token.clone().into());
        config.default_retry = false;
        Ok(config.try_into()?)
    }

    /// The path of a kubeconfig, which lasts as long as the servers do.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn kubeconfig(&self) -> Result<PathBuf> {
        let cluster = json!({
            "server": format!("https://{}", self.endpoint),
            "certificate-authority": self.certificates.authority(),
            "tls-server-name": SERVER_NAME,
        });
        let context = json!({ "cluster": "test", "user": "test", "namespace": self.namespace });
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{ "name": "test", "cluster": cluster }],
            "users": [{ "name": "test", "user": { "token": self.token } }],
            "contexts": [{ "name": "test", "context": context }],
            "current-context": "test",
        });
        let path = self.path("kubeconfig");
        // Renamed into place, because a process may be reading the file of an earlier call.
        let written = tempfile::NamedTempFile::new_in(self.certificates.folder())?;
        fs::write(&written, config.to_string())?;
        written.persist(&path)?;
        Ok(path)
    }

    /// A path that only an equal access has.
    fn path(&self, prefix: &str) -> PathBuf {
        let mut hasher = DefaultHasher::new();
        (&self.endpoint, &self.namespace, &self.token).hash(&mut hasher);
        self.certificates.folder().join(format!("{prefix}-{:016x}", hasher.finish()))
    }

    /// The backend's URL. Append further parameters with `&`.
    ///
    /// # Errors
    /// As [`kubeconfig`](Self::kubeconfig).
    pub fn url(&self) -> Result<String> {
        Ok(format!("kubernetes://?kubeconfig={}&namespace={}", self.kubeconfig()?.display(), self.namespace))
    }

    /// Wraps a command so that it finds what a Pod has, and no kubeconfig. Also returns the folder with its file `token`,
    /// which a test may replace as the kubelet does. The server must be on loopback, and the command needs
    /// [`Tool::Namespaces`](need::Tool::Namespaces).
    ///
    /// # Errors
    /// When the files cannot be written.
    pub fn in_pod(&self, command: Command) -> Result<(Command, PathBuf)> {
        let folder = self.path("serviceaccount");
        if !folder.exists() {
            fs::create_dir(&folder)?;
            fs::copy(self.certificates.authority(), folder.join("ca.crt"))?;
            fs::write(folder.join("namespace"), &self.namespace)?;
            fs::write(folder.join("token"), &self.token)?;
        }
        let (host, port) = self.endpoint.rsplit_once(':').context("an endpoint without a port")?;
        let mut pod = Command::new("unshare");
        pod.args(["--mount", "--", "sh", "-c", AS_IN_A_POD]).arg(&folder);
        pod.arg(command.get_program()).args(command.get_args());
        pod.env("KUBERNETES_SERVICE_HOST", host).env("KUBERNETES_SERVICE_PORT", port);
        pod.env_remove("KUBECONFIG").env("HOME", &folder);
        pod.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        Ok((pod, folder))
    }

    /// Runs `kubectl`, and returns its output.
    ///
    /// # Errors
    /// When it fails; the message has what it said.
    pub async fn kubectl(&self, args: &[&str]) -> Result<String> {
        let kubectl = need::kubernetes(need::KUBECTL).context("no kubectl: cargo xtask setup")?;
        let mut command = tokio::process::Command::new(kubectl);
        command.env("KUBECONFIG", self.kubeconfig()?).env("NO_PROXY", "*");
        // It keeps its cache in the home folder.
        command.env("HOME", self.certificates.folder());
        let output = command.args(args).kill_on_drop(true).output().await?;
        ensure!(output.status.success(), "kubectl {args:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// `kubectl apply` of manifests.
    ///
    /// # Errors
    /// When the server refuses one.
    pub async fn apply(&self, manifests: &str) -> Result<()> {
        let file = tempfile::NamedTempFile::new_in(self.certificates.folder())?;
        fs::write(&file, manifests)?;
        self.kubectl(&["apply", "--filename", &file.path().to_string_lossy()]).await.map(drop)
    }

    /// Deletes the namespace and its Leases. This does the work of the namespace controller, which the tests do not run.
    ///
    /// # Errors
    /// When we are not the administrator.
    pub async fn delete_namespace(&self) -> Result<()> {
        let name = self.namespace();
        self.kubectl(&["delete", "namespace", name, "--wait=false"]).await?;
        self.kubectl(&["delete", "leases", "--all", "--wait=false"]).await?;
        let body = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } });
        let namespaces = Request::new("/api/v1/namespaces");
        let finalize =
            namespaces.replace_subresource("finalize", name, &Default::default(), body.to_string().into())?;
        self.client()?.request_text(finalize).await?;
        Ok(())
    }

    /// Creates a ServiceAccount, with a Role and a RoleBinding of the same name, and returns its access once the rights hold.
    ///
    /// # Errors
    /// When the name is taken, or we are not the administrator.
    pub async fn service_account(&self, name: &str, rules: &[Rule<'_>]) -> Result<Self> {
        const RBAC: &str = "rbac.authorization.k8s.io";
        let (namespace, metadata) = (&self.namespace, json!({ "name": name }));
        let granted = rules.iter().map(|(group, resource, verbs)| {
            json!({ "apiGroups": [group], "resources": [resource], "verbs": verbs })
        });
        let role = json!({ "metadata": metadata, "rules": granted.collect::<Vec<_>>() });
        let binding = json!({
            "metadata": metadata,
            "roleRef": { "apiGroup": RBAC, "kind": "Role", "name": name },
            "subjects": [{ "kind": "ServiceAccount", "name": name, "namespace": namespace }],
        });
        let accounts = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
        self.post(&accounts, &json!({ "metadata": metadata })).await?;
        self.post(&format!("/apis/{RBAC}/v1/namespaces/{namespace}/roles"), &role).await?;
        self.post(&format!("/apis/{RBAC}/v1/namespaces/{namespace}/rolebindings"), &binding).await?;
        let account = self.token_of(name).await?;
        if let Some((group, resource, [verb, ..])) = rules.first() {
            account.await_right(group, resource, verb).await?;
        }
        Ok(account)
    }

    /// The access of a ServiceAccount, with a new token.
    ///
    /// # Errors
    /// When there is no such account, or we are not the administrator.
    pub async fn token_of(&self, account: &str) -> Result<Self> {
        self.request_token(account, Value::Null).await
    }

    /// The same with the token that the kubelet gives a Pod: it names the Pod, and is valid only while that exists.
    ///
    /// # Errors
    /// As [`token_of`](Self::token_of), and when there is no such Pod.
    pub async fn token_of_pod(&self, account: &str, pod: &str) -> Result<Self> {
        self.request_token(account, json!({ "apiVersion": "v1", "kind": "Pod", "name": pod })).await
    }

    async fn request_token(&self, account: &str, bound_to: Value) -> Result<Self> {
        let path = format!("/api/v1/namespaces/{}/serviceaccounts/{account}/token", self.namespace);
        let answer =
            self.post(&path, &json!({ "spec": { "audiences": [], "boundObjectRef": bound_to } })).await?;
        Ok(self.with_token(answer["status"]["token"].as_str().context("an answer without a token")?))
    }

    /// Waits until the server grants us a right: it learns of Roles and RoleBindings a moment after they are written.
    ///
    /// # Errors
    /// When it does not within a minute.
    pub async fn await_right(&self, group: &str, resource: &str, verb: &str) -> Result<()> {
        let right =
            json!({ "namespace": self.namespace, "group": group, "resource": resource, "verb": verb });
        let review = json!({ "spec": { "resourceAttributes": right } });
        until(format!("the right to {verb} {resource}"), READY_WITHIN, || async {
            let answer = self.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review).await;
            Ok(answer.is_ok_and(|answer| answer["status"]["allowed"] == true).then_some(()))
        })
        .await
    }

    pub(super) async fn post(&self, path: &str, object: &Value) -> Result<Value> {
        let request = Request::new(path).create(&Default::default(), serde_json::to_vec(object)?)?;
        self.client()?.request(request).await.with_context(|| format!("POST {path}"))
    }
}
