//! [`TlsConfig`]: the rustls configurations built from one version of the certificate files.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    ServerConfig, SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::network::principal::Identity;
use crate::state_machine::NodeId;

/// A leaf certificate, followed by its intermediates.
pub(crate) type Chain = Vec<CertificateDer<'static>>;

/// The PEM files for TLS. They are reloaded at run time: replace each by a rename, and the new ones are in use within
/// seconds, without downtime.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA certificates that sign the certificates of members and clients. Use a CA dedicated to this cluster.
    pub ca: PathBuf,
    /// This process's certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// The contents of the files. Not `Debug`, because the key is secret.
pub(super) struct PemFiles {
    pub(super) ca: Vec<u8>,
    pub(super) cert: Vec<u8>,
    pub(super) key: Vec<u8>,
}

impl PemFiles {
    pub(super) fn read(files: &TlsFiles) -> Result<Self, String> {
        let read = |what: &str, path: &Path| {
            std::fs::read(path)
                .map_err(|error| format!("{what} is {}: cannot be read: {error}", path.display()))
        };
        Ok(Self {
            ca: read("ca", &files.ca)?,
            cert: read("cert", &files.cert)?,
            key: read("key", &files.key)?,
        })
    }
}

/// This process's certificate and its trust roots.
pub(crate) struct TlsConfig {
    /// The identity in this process's certificate.
    pub(crate) own: Identity,
    /// Set if the certificate is not valid yet, which also happens after a boot until the clock is set.
    pub(super) not_yet_valid: Option<String>,
    cluster: String,
    chain: Chain,
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    server_verifier: Arc<dyn ServerCertVerifier>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl TlsConfig {
    /// Parses the files, and verifies the certificate as a peer would, so that a wrong one fails here at startup rather
    /// than in the other members' logs.
    pub(super) fn new(
        contents: &PemFiles,
        files: &TlsFiles,
        cluster: &str,
        node: Option<NodeId>,
    ) -> Result<Self, String> {
        let wrong = |what: &'static str, path: &Path| {
            let path = path.display().to_string();
            move |why: &dyn std::fmt::Display| format!("{what} is {path}: {why}")
        };
        let ca = wrong("ca", &files.ca);
        let cert = wrong("cert", &files.cert);
        let key = wrong("key", &files.key);
        let mut roots = RootCertStore::empty();
        for authority in certificates(&contents.ca).map_err(|why| ca(&why))? {
            roots.add(authority).map_err(|why| ca(&why))?;
        }
        let chain = certificates(&contents.cert).map_err(|why| cert(&why))?;
        let secret = PrivateKeyDer::from_pem_slice(&contents.key)
            .map_err(|why| key(&format_args!("not a private key in PEM form: {why}")))?;

        let roots = Arc::new(roots);
        let provider = Arc::new(ring::default_provider());
        let server_verifier = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|why| ca(&why))?;
        let server_verifier: Arc<dyn ServerCertVerifier> =
            Arc::new(ChainLimit::<dyn ServerCertVerifier>(server_verifier));
        let client_verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            .build()
            .map_err(|why| ca(&why))?;
        let client_verifier: Arc<dyn ClientCertVerifier> =
            Arc::new(ChainLimit::<dyn ClientCertVerifier>(client_verifier));
        // These two builders fail if the key does not match the certificate.
        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .map_err(|why| why.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(server_verifier.clone())
            .with_client_auth_cert(chain.clone(), secret.clone_key())
            .map_err(|why| key(&why))?;
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(|why| why.to_string())?
            .with_client_cert_verifier(client_verifier.clone())
            .with_single_cert(chain.clone(), secret)
            .map_err(|why| key(&why))?;
        // A resumed session would skip certificate verification.
        client.resumption = Resumption::disabled();
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        let own = own_identity(&chain[0], cluster, node).map_err(|why| cert(&why))?;
        let mut now = UnixTime::now();
        let mut not_yet_valid = None;
        if let Err(Error::InvalidCertificate(why @ CertificateError::NotValidYetContext { not_before, .. })) =
            client_verifier.verify_client_cert(&chain[0], &chain[1..], now)
        {
            (now, not_yet_valid) = (not_before, Some(cert(&why)));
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
        config.verify_client(&config.chain, now).map_err(|why| cert(&why))?;
        if let Some(node) = node {
            config.verify_server(&config.chain, node, now).map_err(|why| cert(&why))?;
        }
        Ok(config)
    }

    /// The connector for `node`, and the name that its certificate must have.
    pub(crate) fn connector(&self, node: NodeId) -> Result<(TlsConnector, ServerName<'static>), String> {
        Ok((TlsConnector::from(self.client.clone()), self.server_name(node)?))
    }

    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(self.server.clone())
    }

    fn server_name(&self, node: NodeId) -> Result<ServerName<'static>, String> {
        let name = Identity::Node(node).name(&self.cluster);
        ServerName::try_from(name.clone()).map_err(|_| format!("{name:?} is no DNS name"))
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
        // rustls also accepts wildcards and certificates with several names.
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

    /// The whole days until this process's certificate chain expires, up to 365.
    pub(super) fn days_left(&self, now: UnixTime) -> u64 {
        let days: Vec<u64> = (1..=365).collect();
        let lasts = |days: &u64| {
            let then = Duration::from_secs(now.as_secs() + days * 24 * 60 * 60);
            self.verify_client(&self.chain, UnixTime::since_unix_epoch(then)).is_ok()
        };
        days.partition_point(lasts) as u64
    }

    /// This process's own chain.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// See [`Identity::of`].
    pub(crate) fn identify(&self, certificate: &CertificateDer<'_>) -> Result<Identity, String> {
        Identity::of(certificate, &self.cluster)
    }
}

fn certificates(pem: &[u8]) -> Result<Chain, String> {
    let found = CertificateDer::pem_slice_iter(pem).collect::<Result<Chain, _>>();
    match found {
        Ok(chain) if !chain.is_empty() => Ok(chain),
        Ok(_) => Err("it holds no certificate in PEM form".into()),
        Err(error) => Err(format!("it holds no certificates in PEM form: {error}")),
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
        "its names are {shown}, and this process needs {needed}: issue a certificate with exactly one name of \
         this cluster among its DNS names"
    ))
}

/// Real chains have one or two intermediates.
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
