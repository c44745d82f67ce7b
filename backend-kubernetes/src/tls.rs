//! [`Tls`]: the certificates of a kubeconfig or a pod, for rustls.
//!
//! kube can configure rustls too, but only with the default crypto provider. It would install a default provider,
//! or panic if two providers are compiled in.

use std::fs;
use std::process::{Command, Stdio};
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use election_core::BoxError;
use election_core::backend::crypto_provider;
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use kube::config::{AuthInfo, ExecConfig, ExecInteractiveMode, Kubeconfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use secrecy::ExposeSecret;
use serde_json::json;

use crate::error::{NO_CREDENTIAL, plugin_failed};

pub(crate) struct Tls {
    client: ClientConfig,
    /// The kubeconfig's `tls-server-name`.
    name: Option<ServerName<'static>>,
}

/// A certificate and its key, in PEM form.
type Identity = (Vec<u8>, Vec<u8>);

impl Tls {
    /// Builds the TLS configuration, which reads files. If the user has no token, this also runs the credential
    /// plugin to get a client certificate.
    pub(crate) fn new(config: &kube::Config, has_token: bool) -> Result<Self, BoxError> {
        let provider = crypto_provider()?;
        let algorithms = provider.signature_verification_algorithms;
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let builder = if config.accept_invalid_certs {
            builder.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate(algorithms)))
        } else {
            builder.with_root_certificates(roots(config)?)
        };
        let plugin = config.auth_info.exec.as_ref().filter(|_| !has_token);
        let identity = match plugin.map(identity_from_plugin).transpose()?.flatten() {
            Some(identity) => Some(identity),
            None => identity(&config.auth_info)?,
        };
        let client = match identity {
            Some((cert, key)) => {
                // The parser's messages may quote the key.
                let chain = CertificateDer::pem_slice_iter(&cert).collect::<Result<Vec<_>, _>>().ok();
                let parsed =
                    chain.filter(|chain| !chain.is_empty()).zip(PrivateKeyDer::from_pem_slice(&key).ok());
                let (chain, key) = parsed.ok_or("the client's certificate or key is not valid PEM")?;
                builder.with_client_auth_cert(chain, key)?
            }
            None => builder.with_no_client_auth(),
        };
        Ok(Self { client, name: config.tls_server_name.clone().map(ServerName::try_from).transpose()? })
    }

    /// Adds TLS to the connections for `https` URLs.
    pub(crate) fn over<C>(&self, connector: C) -> HttpsConnector<C> {
        let mut builder = HttpsConnectorBuilder::new().with_tls_config(self.client.clone()).https_or_http();
        if let Some(name) = self.name.clone() {
            builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name));
        }
        builder.enable_http1().wrap_connector(connector)
    }
}

/// Returns the root certificates. If the kubeconfig has no CA, these are the system's roots, as with `kubectl`.
fn roots(config: &kube::Config) -> Result<RootCertStore, BoxError> {
    // A pod's CA file can rotate, so read it again. If that fails, use the contents that were read at startup.
    let current = config.root_cert_file.as_ref().and_then(|file| {
        let found = CertificateDer::pem_file_iter(file).ok()?.collect::<Result<Vec<_>, _>>().ok();
        found.filter(|found| !found.is_empty())
    });
    let given = current.or_else(|| Some(config.root_cert.clone()?.into_iter().map(Into::into).collect()));
    let mut roots = RootCertStore::empty();
    match given {
        Some(given) => given.into_iter().try_for_each(|root| roots.add(root))?,
        None => _ = roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs),
    }
    Ok(roots)
}

fn identity(user: &AuthInfo) -> Result<Option<Identity>, BoxError> {
    let load = |name: &str, data: Option<&str>, file: &Option<String>| match (data, file) {
        (Some(data), _) => {
            BASE64_STANDARD.decode(data).map(Some).map_err(|_| format!("{name}-data is not base64"))
        }
        (None, Some(file)) => fs::read(file).map(Some).map_err(|why| format!("{name} is {file:?}: {why}")),
        (None, None) => Ok(None),
    };
    let cert = load("client-certificate", user.client_certificate_data.as_deref(), &user.client_certificate)?;
    let key =
        load("client-key", user.client_key_data.as_ref().map(ExposeSecret::expose_secret), &user.client_key)?;
    if cert.is_some() != key.is_some() {
        return Err("the kubeconfig's user needs both `client-certificate` and `client-key`".into());
    }
    Ok(cert.zip(key))
}

/// Runs a credential plugin according to the `client.authentication.k8s.io` protocol.
fn identity_from_plugin(plugin: &ExecConfig) -> Result<Option<Identity>, BoxError> {
    let is_interactive = plugin.interactive_mode != Some(ExecInteractiveMode::Never);
    let mut spec = json!({ "interactive": is_interactive });
    if plugin.provide_cluster_info {
        spec["cluster"] = serde_json::to_value(&plugin.cluster)?;
    }
    let info = json!({ "apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": spec });
    let mut command = Command::new(plugin.command.as_deref().unwrap_or_default());
    command.args(plugin.args.iter().flatten()).env("KUBERNETES_EXEC_INFO", info.to_string());
    command.envs(
        plugin.env.iter().flatten().filter_map(|variable| variable.get("name").zip(variable.get("value"))),
    );
    if is_interactive {
        command.stdin(Stdio::inherit()).stderr(Stdio::inherit());
    }
    let output = command.output()?;
    if !output.status.success() {
        return Err(plugin_failed(&output).into());
    }
    // The output may be YAML, and `Kubeconfig::from_yaml` is the YAML parser that kube provides.
    let credential =
        Kubeconfig::from_yaml(&String::from_utf8_lossy(&output.stdout)).map_err(|_| NO_CREDENTIAL)?;
    let pem = |name: &str| Some(credential.other.get("status")?[name].as_str()?.into());
    Ok(pem("clientCertificateData").zip(pem("clientKeyData")))
}

/// A verifier that accepts any certificate, for the kubeconfig's `insecure-skip-tls-verify`.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
