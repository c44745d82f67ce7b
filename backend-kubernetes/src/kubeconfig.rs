//! [`Cluster`]: the API server's address and this process's credentials, from a kubeconfig or the pod's service
//! account.

use std::env;
use std::path::{Path, PathBuf};

use election_core::Result;
use election_core::backend::should_log;
use kube::config::{Kubeconfig, KubeconfigError};

use crate::config::Config;
use crate::error::{invalid, with_causes};

#[derive(Clone)]
pub(crate) struct Cluster {
    /// The last valid settings. kube reads the files that they refer to again for each new client.
    pub(crate) settings: kube::Config,
    /// The kubeconfig's `proxy-url`, which may contain a password.
    pub(crate) proxy_url: Option<String>,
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
                    "credentials are missing: with `servers` and `ca`, no kubeconfig or service account is used. Set \
                     `token_file=FILE`, or `cert` and `key`, or `kubeconfig=FILE`",
                ));
            }
            let url = format!("https://{server}").parse();
            let url = url.map_err(|cause| invalid(format!("cannot use the server {server}: {cause}")))?;
            return Ok(Self { settings: kube::Config::new(url), proxy_url: None, kubeconfig: None });
        }
        if !is_named && listed_files().is_empty() && default_file().is_none() {
            let settings = kube::Config::incluster().map_err(|cause| {
                invalid(format!(
                    "found neither a kubeconfig nor a pod's service account ({cause}): set `kubeconfig=FILE`, or run in a \
                     pod that mounts its service account token"
                ))
            })?;
            return Ok(Self { settings, proxy_url: None, kubeconfig: None });
        }
        // Never fall back to the pod's service account. Its namespace may differ, and this process would then elect a
        // second leader there.
        Self::read(config.kubeconfig.as_deref(), config.context.as_deref()).map_err(|why| {
            let name = match &config.kubeconfig {
                Some(path) => path.display().to_string(),
                None if listed_files().is_empty() => "~/.kube/config".into(),
                None => "from `$KUBECONFIG`".into(),
            };
            invalid(format!(
                "cannot use the kubeconfig {name}: {why}: fix the file, or select another with `kubeconfig=FILE`. To use the \
                 pod's service account, unset `KUBECONFIG` and remove `~/.kube/config`"
            ))
        })
    }

    /// Reads a context of a kubeconfig, by default the current one.
    fn read(path: Option<&Path>, context: Option<&str>) -> Result<Self, String> {
        let read = || {
            let mut file = path.map_or_else(read_default, Kubeconfig::read_from)?;
            let current = file.current_context.clone();
            let context = context.map(str::to_owned).or(current.clone());
            file.current_context.clone_from(&context);
            let (settings, proxy_url) = settings(file)?;
            let source = Source { path: path.map(Path::to_owned), context, current };
            Ok(Self { settings, proxy_url, kubeconfig: Some(source) })
        };
        read().map_err(|cause: KubeconfigError| match cause {
            // The parser's message quotes the file, which contains credentials.
            KubeconfigError::Parse(_) => "it is not valid YAML, or not a kubeconfig".into(),
            cause => with_causes(&cause),
        })
    }

    /// Reads the kubeconfig again to pick up new certificates and tokens. A change of cluster or namespace is
    /// ignored, because this process would otherwise use a different Lease from the other candidates, and
    /// elect a second leader.
    pub(crate) fn reload(&mut self) {
        let Some(source) = &self.kubeconfig else { return };
        let why = match Self::read(source.path.as_deref(), source.context.as_deref()) {
            Err(why) => format!("is invalid ({why}), so its previous contents are used"),
            Ok(new) if new.settings.cluster_url != self.settings.cluster_url => {
                "now specifies another server, so its previous contents are used".into()
            }
            Ok(Self { mut settings, proxy_url, kubeconfig }) => {
                let current = kubeconfig.and_then(|new| new.current);
                let namespace = self.settings.default_namespace.clone();
                let is_same = settings.default_namespace == namespace && current == source.current;
                settings.default_namespace = namespace;
                self.settings = settings;
                self.proxy_url = proxy_url;
                if is_same {
                    return;
                }
                "now specifies another context or namespace".into()
            }
        };
        if should_log(&why) {
            tracing::warn!(
                context = source.context,
                "the kubeconfig {why}: keeping the original cluster and namespace"
            );
        }
    }
}

/// Returns the files in `$KUBECONFIG`.
fn listed_files() -> Vec<PathBuf> {
    let list = env::var_os("KUBECONFIG").unwrap_or_default();
    env::split_paths(&list).filter(|path| !path.as_os_str().is_empty()).collect()
}

/// Returns the path of `~/.kube/config` if it exists, even as a broken symlink.
fn default_file() -> Option<PathBuf> {
    Some(env::home_dir()?.join(".kube/config")).filter(|path| path.symlink_metadata().is_ok())
}

/// Reads the same files as `kubectl`. Like `kubectl`, and unlike kube, this skips missing files in `$KUBECONFIG`.
fn read_default() -> Result<Kubeconfig, KubeconfigError> {
    let mut files = listed_files();
    files.retain(|path| !matches!(path.try_exists(), Ok(false)));
    if files.is_empty() {
        return Kubeconfig::read();
    }
    files.iter().try_fold(Kubeconfig::default(), |merged, path| merged.merge(Kubeconfig::read_from(path)?))
}

/// Returns the settings of the current context, and its `proxy-url`.
fn settings(mut file: Kubeconfig) -> Result<(kube::Config, Option<String>), KubeconfigError> {
    let context = file.contexts.iter().find(|named| Some(&named.name) == file.current_context.as_ref());
    let name = context.and_then(|named| named.context.as_ref()).map(|context| &context.cluster);
    let cluster = file.clusters.iter_mut().find(|named| Some(&named.name) == name);
    // Set a placeholder proxy, which stops kube from parsing `$HTTPS_PROXY`. kube could otherwise fail on a proxy
    // setting that does not even apply to this server.
    let proxy_url =
        cluster.and_then(|named| named.cluster.as_mut()?.proxy_url.replace("http://unused".into()));
    let mut settings = kube::Config::try_from(file)?;
    settings.proxy_url = None;
    if let Some(for_plugin) = settings.auth_info.exec.as_mut().and_then(|exec| exec.cluster.as_mut()) {
        for_plugin.proxy_url.clone_from(&proxy_url);
    }
    Ok((settings, proxy_url.filter(|url| !url.is_empty())))
}
