//! Coordinator settings ([`Config`]) and URL parsing.

use std::path::PathBuf;
use std::time::Duration;

use election_core::backend::url;
use election_core::session_file::SessionFile;
use election_core::{Result, Timing};
use http::uri::Authority;

use crate::error::{BACKEND, invalid};
use crate::names::is_object_name;

/// Settings of a [`KubernetesCoordinator`](crate::KubernetesCoordinator).
///
/// In a pod, `kubernetes://` is a complete URL. Elsewhere it uses the kubeconfig that `kubectl` would use.
///
/// | URL | field | default |
/// | --- | --- | --- |
/// | `?namespace=jobs` | [`namespace`](Self::namespace) | that of the pod, or of the kubeconfig's context |
/// | `?ttl=15s` | [`ttl`](Self::ttl) | 15 s |
/// | `?timeout=4s` | [`timeout`](Self::timeout) | 4 s |
/// | `?label=yes` | [`label`](Self::label) | `no` |
/// | `?pod=billing-0` | [`pod`](Self::pod) | the pod that the process runs in |
/// | `?kubeconfig=FILE` | [`kubeconfig`](Self::kubeconfig) | `$KUBECONFIG`, `~/.kube/config`, or the pod's service account |
/// | `?context=NAME` | [`context`](Self::context) | the kubeconfig's current context |
/// | `h1:6443,h2:6443` | [`servers`](Self::servers) | the server of the kubeconfig or the pod |
/// | `?drift=0.01` | [`drift`](Self::drift) | 0.01 |
/// | `?margin=150ms` | [`margin`](Self::margin) | a hundredth of the TTL |
/// | `?session_file=/run/app/session` | [`session_file`](Self::session_file) | none |
#[derive(Debug, Clone)]
pub struct Config {
    /// The namespace of the Leases. All candidates of an election must use the same.
    pub namespace: Option<String>,
    /// How long a Lease lasts without a renewal. `leaseDurationSeconds` is this, rounded up. In an election with
    /// client-go's candidates it must not exceed their `LeaseDuration`: see the [crate's documentation](crate).
    pub ttl: Duration,
    /// How long a request may take, and how long one that fails is retried before its error is returned.
    pub timeout: Duration,
    /// Whether the leader's pod gets the label `leader.election/<name of the Lease>: "true"`, for a Service to select.
    pub label: bool,
    /// The pod to [`label`](Self::label), in [`namespace`](Self::namespace).
    pub pod: Option<String>,
    /// The file with the cluster's address and the credentials.
    pub kubeconfig: Option<PathBuf>,
    /// The context of the kubeconfig.
    pub context: Option<String>,
    /// The API servers of one cluster as `host:port`, if no load balancer is in front of them. The next one is used
    /// when one fails. Their certificates must be valid for these hosts.
    pub servers: Vec<String>,
    /// How much slower our clock may run than those of the other candidates: see [`Timing::drift`].
    pub drift: f64,
    /// Subtracted from every deadline, in addition to the drift: see [`Timing::margin`].
    pub margin: Option<Duration>,
    /// Where the session is kept, so that a supervisor can end it when this process has died: see
    /// [`session_file`](election_core::session_file).
    pub session_file: Option<SessionFile>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            namespace: None,
            ttl: Duration::from_secs(15),
            timeout: Duration::from_secs(4),
            label: false,
            pod: None,
            kubeconfig: None,
            context: None,
            servers: Vec::new(),
            drift: 0.01,
            margin: None,
            session_file: None,
        }
    }
}

impl Config {
    /// Parses a URL such as `kubernetes://?namespace=jobs&ttl=15s`.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::Kind::InvalidConfig), naming the invalid part.
    pub fn parse(text: &str) -> Result<Self> {
        let config = parse_url(text).map_err(|error| error.with_backend(BACKEND))?;
        config.validate()?;
        Ok(config)
    }

    /// Checks that the settings are in range and consistent with each other.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::Kind::InvalidConfig), naming the setting and its limit.
    pub fn validate(&self) -> Result<()> {
        self.timing().validate(0).map_err(|error| error.with_backend(BACKEND))?;
        if !(Duration::from_millis(1)..=Duration::from_secs(3600)).contains(&self.timeout) {
            return Err(invalid(format!("timeout is {:?}: give 1ms to 3600s", self.timeout)));
        }
        if let Some(name) = &self.namespace
            && (!is_object_name(name) || name.len() > 63 || name.contains('.'))
        {
            return Err(invalid(format!(
                "namespace is {name:?}: give 1 to 63 of a-z, 0-9 and '-', with no '-' at either end"
            )));
        }
        if let Some(name) = self.pod.as_ref().filter(|name| !is_object_name(name)) {
            return Err(invalid(format!("pod is {name:?}: give the name that `kubectl get pods` shows")));
        }
        for server in &self.servers {
            // The text is not quoted, because it may contain a password.
            if server.contains('@') || server.parse::<Authority>().is_err() {
                return Err(invalid(
                    "a server address is invalid: give host:port, with commas between several, or none. \
                     Credentials belong in a kubeconfig, and the namespace in ?namespace=",
                ));
            }
        }
        Ok(())
    }

    pub(crate) fn timing(&self) -> Timing {
        let timing = Timing::for_ttl(self.ttl);
        Timing { margin: self.margin.unwrap_or(timing.margin), ..timing }.with_drift(self.drift)
    }
}

fn parse_url(text: &str) -> Result<Config> {
    let rest = text.strip_prefix("kubernetes://");
    let rest = rest.ok_or_else(|| invalid("the URL does not begin with kubernetes://"))?;
    let (servers, query) = url::split_query(rest)?;
    let servers = servers.strip_suffix('/').unwrap_or(servers).split_terminator(',');
    let mut config = Config { servers: servers.map(Into::into).collect(), ..Config::default() };
    // `kubernetes://jobs` most likely means a namespace, and would otherwise wait for a host of that name for ever.
    if config.servers.iter().any(|server| !server.contains(':')) {
        return Err(invalid("a server has no port: give host:port, or no server and ?namespace=NAME"));
    }
    for parameter in url::parameters(query) {
        let (name, value) = parameter?;
        match name {
            "namespace" => config.namespace = Some(value),
            "ttl" => config.ttl = url::duration(name, &value)?,
            "timeout" => config.timeout = url::duration(name, &value)?,
            "label" if value == "yes" || value == "no" => config.label = value == "yes",
            "label" => return Err(invalid(format!("label is {value:?}: give yes or no"))),
            "pod" => config.pod = Some(value),
            "kubeconfig" => config.kubeconfig = Some(value.into()),
            "context" => config.context = Some(value),
            "session_file" => config.session_file = Some(SessionFile::new(value, text)?),
            "drift" => config.drift = url::fraction(name, &value)?,
            "margin" => config.margin = Some(url::duration(name, &value)?),
            _ => {
                return Err(invalid(format!(
                    "unknown parameter {name:?}: expected namespace, ttl, timeout, label, pod, kubeconfig, context, \
                     drift, margin or session_file"
                )));
            }
        }
    }
    Ok(config)
}

#[cfg(test)]
mod tests;
