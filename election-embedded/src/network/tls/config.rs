//! [`TlsConfig`]: the rustls configurations built from one version of the certificates.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use election_core::backend::{ErrorExt, Secrets, crypto_provider};
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::network::principal::Identity;
use crate::state_machine::NodeId;

/// A leaf certificate, followed by its intermediates.
pub(crate) type Chain = Vec<CertificateDer<'static>>;

/// This process's certificate and its trust roots.
pub(crate) struct TlsConfig {
    /// The identity in this process's certificate.
    pub(crate) own: Identity,
    /// The error message if the certificate is not valid yet. This also happens after a boot, until the
    /// system clock has been set.
    pub(super) not_yet_valid: Option<String>,
    cluster: String,
    chain: Chain,
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    server_verifier: Arc<dyn ServerCertVerifier>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl TlsConfig {
    /// Parses the certificates, and verifies this process's certificate as a peer would. A wrong certificate
    /// then fails here at startup, rather than showing up only in the other members' logs.
    pub(super) fn new(secrets: &Secrets, cluster: &str, node: Option<NodeId>) -> election_core::Result<Self> {
        let (Some(ca), Some((cert, key))) = (&secrets.ca, &secrets.identity) else {
            return Err(election_core::Error::invalid_config(
                "mutual TLS requires `ca`, `cert` and `key`: set all three",
            ));
        };
        let roots = Arc::new(ca.roots()?);
        let chain = cert.certificates()?;
        let secret = key.private_key()?;
        let provider = crypto_provider()?;
        let unfit = |why| {
            election_core::Error::invalid_config(format!(
                "the process's `CryptoProvider` does not support TLS 1.3 ({why}): install a provider that does"
            ))
        };
        let server_verifier = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|why| ca.invalid(why))?;
        let server_verifier: Arc<dyn ServerCertVerifier> =
            Arc::new(ChainLimit::<dyn ServerCertVerifier>(server_verifier));
        let client_verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            .build()
            .map_err(|why| ca.invalid(why))?;
        let client_verifier: Arc<dyn ClientCertVerifier> =
            Arc::new(ChainLimit::<dyn ClientCertVerifier>(client_verifier));
        // These two builders fail if the key does not match the certificate.
        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(unfit)?
            .dangerous()
            .with_custom_certificate_verifier(server_verifier.clone())
            .with_client_auth_cert(chain.clone(), secret.clone_key())
            .map_err(|why| key.invalid(why))?;
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(unfit)?
            .with_client_cert_verifier(client_verifier.clone())
            .with_single_cert(chain.clone(), secret)
            .map_err(|why| key.invalid(why))?;
        // A resumed session would skip certificate verification.
        client.resumption = Resumption::disabled();
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        let own = own_identity(&chain[0], cluster, node).map_err(|why| cert.invalid(why))?;
        let mut now = UnixTime::now();
        let mut not_yet_valid = None;
        if let Err(Error::InvalidCertificate(why @ CertificateError::NotValidYetContext { not_before, .. })) =
            client_verifier.verify_client_cert(&chain[0], &chain[1..], now)
        {
            (now, not_yet_valid) = (not_before, Some(cert.invalid(why).reason()));
        }
        let config = Self {
            own,
            not_yet_valid,
            cluster: cluster.into(),
            chain,
            client: Arc::new(client),
            server: Arc::new(server),
            server_verifier,
            client_verifier,
        };
        config.verify_client(&config.chain, now).map_err(|why| cert.invalid(why))?;
        if let Some(node) = node {
            config.verify_server(&config.chain, node, now).map_err(|why| cert.invalid(why))?;
        }
        Ok(config)
    }

    /// Returns the connector for `node`, and the name that the node's certificate must have.
    pub(crate) fn connector(&self, node: NodeId) -> Result<(TlsConnector, ServerName<'static>), String> {
        Ok((TlsConnector::from(self.client.clone()), self.server_name(node)?))
    }

    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(self.server.clone())
    }

    fn server_name(&self, node: NodeId) -> Result<ServerName<'static>, String> {
        let name = Identity::Node(node).name(&self.cluster);
        ServerName::try_from(name.clone()).map_err(|_| format!("{name:?} is not a valid DNS name"))
    }

    /// Verifies the server certificate of `node` as of time `at`.
    pub(crate) fn verify_server(
        &self,
        chain: &[CertificateDer<'_>],
        node: NodeId,
        at: UnixTime,
    ) -> Result<(), String> {
        let [certificate, intermediates @ ..] = chain else { return Err("there is no certificate".into()) };
        self.server_verifier
            .verify_server_cert(certificate, intermediates, &self.server_name(node)?, &[], at)
            .map_err(|error| error.to_string())?;
        // rustls also accepts wildcards and certificates for several nodes, so require exactly this node's
        // identity.
        match Identity::of(certificate, &self.cluster) {
            Ok(Identity::Node(found)) if found == node => Ok(()),
            Ok(other) => Err(format!("it is for {}", other.name(&self.cluster))),
            Err(shown) => Err(format!("it is for {shown}")),
        }
    }

    /// Verifies a client certificate as of time `at`.
    pub(crate) fn verify_client(&self, chain: &[CertificateDer<'_>], at: UnixTime) -> Result<(), String> {
        let [certificate, intermediates @ ..] = chain else { return Err("there is no certificate".into()) };
        let verified = self.client_verifier.verify_client_cert(certificate, intermediates, at);
        verified.map(drop).map_err(|error| error.to_string())
    }

    /// Returns the number of whole days until this process's certificate chain expires, at most 365.
    pub(super) fn days_left(&self, now: UnixTime) -> u64 {
        let days: Vec<u64> = (1..=365).collect();
        let lasts = |days: &u64| {
            let then = Duration::from_secs(now.as_secs() + days * 24 * 60 * 60);
            self.verify_client(&self.chain, UnixTime::since_unix_epoch(then)).is_ok()
        };
        days.partition_point(lasts) as u64
    }

    /// Returns this process's own certificate chain.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// See [`Identity::of`].
    pub(crate) fn identify(&self, certificate: &CertificateDer<'_>) -> Result<Identity, String> {
        Identity::of(certificate, &self.cluster)
    }
}

impl fmt::Debug for TlsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsConfig").field("own", &self.own).finish_non_exhaustive()
    }
}

fn own_identity(
    certificate: &CertificateDer<'_>,
    cluster: &str,
    node: Option<NodeId>,
) -> Result<Identity, String> {
    let found = Identity::of(certificate, cluster);
    let needed = match (node, &found) {
        (None, Ok(_)) => return found,
        (Some(node), Ok(Identity::Node(own))) if *own == node => return found,
        (Some(node), _) => Identity::Node(node).name(cluster),
        (None, Err(_)) => format!("NAME.client.{cluster}"),
    };
    let shown = found.map_or_else(|shown| shown, |identity| identity.name(cluster));
    Err(format!(
        "its names are {shown}, but this process needs {needed}: issue a certificate that has exactly one DNS name \
         for this cluster"
    ))
}

/// The most intermediate certificates that a peer may present. Real chains have one or two.
const MAX_INTERMEDIATES: usize = 4;

/// A verifier that rejects long chains. webpki tries every path through the intermediates: fifty that sign each other
/// give 100,000 paths and take seconds, and an attacker needs no private key to present them.
#[derive(Debug)]
pub(super) struct ChainLimit<V: ?Sized>(pub(super) Arc<V>);

fn check_length(intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
    let count = intermediates.len();
    if count > MAX_INTERMEDIATES {
        let why =
            format!("the chain has {count} intermediate certificates, the limit is {MAX_INTERMEDIATES}");
        return Err(Error::General(why));
    }
    Ok(())
}

/// Delegates the methods that both verifier traits share.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.0.verify_tls12_signature(message, certificate, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.0.verify_tls13_signature(message, certificate, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.supported_verify_schemes()
        }
    };
}

impl ClientCertVerifier for ChainLimit<dyn ClientCertVerifier> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check_length(intermediates)?;
        self.0.verify_client_cert(certificate, intermediates, now)
    }

    signatures!();
}

impl ServerCertVerifier for ChainLimit<dyn ServerCertVerifier> {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check_length(intermediates)?;
        self.0.verify_server_cert(certificate, intermediates, name, ocsp, now)
    }

    signatures!();
}
