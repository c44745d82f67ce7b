//! [`Cluster`]: where the API server is and who this process is, from a kubeconfig or the pod's service account.

use std::path::{Path, PathBuf};

use election_core::Result;
use election_core::backend::log_due;
use kube::config::{Kubeconfig, KubeconfigError};

use crate::config::Config;
use crate::error::{invalid, with_causes};

#[derive(Clone)]
pub(crate) struct Cluster {
    /// The last settings that were valid. The files that they name are read by kube, for each client.
    pub(crate) settings: kube::Config,
    kubeconfig: Option<Source>,
}

/// The kubeconfig, and the context that was chosen at the start.
#[derive(Clone)]
struct Source {
    path: Option<PathBuf>,
    context: Option<String>,
    /// What `current-context` was at the start.
    current: Option<String>,
}

impl Cluster {
    pub(crate) fn find(config: &Config) -> Result<Self> {
        let is_named = config.kubeconfig.is_some() || config.context.is_some();
        let tls = config.tls.clone().unwrap_or_default();
        if let (false, Some(server), Some(_)) = (is_named, config.servers.first(), tls.ca) {
            if config.token.is_none() && tls.cert.is_none() {
                return Err(invalid(
                    "with servers and ca, no kubeconfig or service account is used: give token_file=FILE, or cert and \
                     key, or kubeconfig=FILE",
                ));
            }
            let url = format!("https://{server}").parse();
            let url = url.map_err(|cause| invalid(format!("cannot use the server {server}: {cause}")))?;
            return Ok(Self { settings: kube::Config::new(url), kubeconfig: None });
        }
        let why = match read(config.kubeconfig.as_deref(), config.context.clone()) {
            Ok((settings, current)) => {
                let context = config.context.clone().or(current.clone());
                let source = Source { path: config.kubeconfig.clone(), context, current };
                return Ok(Self { settings, kubeconfig: Some(source) });
            }
            Err(why) if is_named => return Err(invalid(format!("cannot use the kubeconfig: {why}"))),
            Err(why) => why,
        };
        let settings = kube::Config::incluster().map_err(|cause| {
            invalid(format!(
                "found neither a kubeconfig ({why}) nor a pod's service account ({cause}): give kubeconfig=FILE, or \
                 run in a pod that mounts its token"
            ))
        })?;
        Ok(Self { settings, kubeconfig: None })
    }

    /// Reads the kubeconfig again, for its certificates and its token. A process never follows it to another cluster or
    /// namespace, where it would elect a second leader.
    pub(crate) fn reload(&mut self) {
        let Some(source) = &self.kubeconfig else { return };
        let why = match read(source.path.as_deref(), source.context.clone()) {
            Err(why) => format!("is invalid ({why}), so its previous contents are used"),
            Ok((settings, _)) if settings.cluster_url != self.settings.cluster_url => {
                "names another server, so its previous contents are used".into()
            }
            Ok((mut settings, current)) => {
                let namespace = self.settings.default_namespace.clone();
                let is_same = settings.default_namespace == namespace && current == source.current;
                settings.default_namespace = namespace;
                self.settings = settings;
                if is_same {
                    return;
                }
                "names another context or namespace".into()
            }
        };
        if log_due(&why) {
            tracing::warn!(
                context = source.context,
                "the kubeconfig {why}: staying on this cluster and namespace"
            );
        }
    }
}

/// Returns the settings of a context, by default the current one, and the name of the current one.
fn read(path: Option<&Path>, context: Option<String>) -> Result<(kube::Config, Option<String>), String> {
    let read = path.map_or_else(Kubeconfig::read, Kubeconfig::read_from).and_then(|file| {
        let current = file.current_context.clone();
        let chosen = Kubeconfig { current_context: context.or(current.clone()), ..file };
        Ok((chosen.try_into()?, current))
    });
    read.map_err(|cause| match cause {
        // The parser's message quotes the file, which contains credentials.
        KubeconfigError::Parse(_) => "it is not valid YAML, or not a kubeconfig".into(),
        cause => with_causes(&cause),
    })
}
