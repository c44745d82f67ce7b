//! Test certificate authorities, for servers on loopback and for a Raft group, and the default crypto provider.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};

use crate::work_dir::WorkDir;

/// Makes ring the default rustls provider of this process, unless it already has one. ZooKeeper's TLS client
/// enables a second provider, so rustls cannot choose by itself.
pub fn install_default_provider() {
    #[expect(deprecated, reason = "ring is still our default provider: see SECURITY.md")]
    let _ = rustls::crypto::ring::default_provider().install_default();
}

/// PEM files of one authority: its own certificate, one for servers on loopback and one for a client.
///
/// Each value has an authority of its own: its servers refuse the clients of another one.
#[derive(Clone, Debug)]
pub struct Certificates {
    folder: Arc<WorkDir>,
}

impl Certificates {
    /// Makes a new authority and its certificates; `client` becomes the common name of the client's, which etcd takes
    /// for a user name when its authentication is on.
    ///
    /// # Errors
    /// When the files cannot be written.
    pub fn new(client: &str) -> Result<Self> {
        let folder = WorkDir::new("tls-")?;
        let issuer = authority(folder.path())?;
        // etcd's gateway dials the server's own port with the server's certificate, hence both usages.
        let both = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        issue(folder.path(), "server", "localhost", &LOOPBACK, &both, &issuer)?;
        issue(folder.path(), "client", client, &LOOPBACK, &both[1..], &issuer)?;
        Ok(Self { folder: Arc::new(folder) })
    }

    /// The authority's certificate.
    pub fn authority(&self) -> PathBuf {
        self.folder.path().join("ca.pem")
    }

    /// The same in DER.
    #[cfg(feature = "kubernetes")]
    pub(crate) fn authority_der(&self) -> Result<Vec<u8>> {
        use rustls::pki_types::{CertificateDer, pem::PemObject};
        Ok(CertificateDer::from_pem_slice(&fs::read(self.authority())?)?.to_vec())
    }

    /// The folder of the files, which lasts as long as any clone of this value.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The server's certificate, for `localhost` and `127.0.0.1`.
    pub fn server_certificate(&self) -> PathBuf {
        self.folder.path().join("server.pem")
    }

    /// The server's key.
    pub fn server_key(&self) -> PathBuf {
        self.folder.path().join("server.key")
    }

    /// The client's certificate.
    pub fn client_certificate(&self) -> PathBuf {
        self.folder.path().join("client.pem")
    }

    /// The client's key.
    pub fn client_key(&self) -> PathBuf {
        self.folder.path().join("client.key")
    }

    /// The server's certificate and key in one file, as ZooKeeper's PEM key store wants them.
    pub(crate) fn server_store(&self) -> PathBuf {
        self.folder.path().join("server-store.pem")
    }
}

/// The PEM files of an authority for one Raft group with the default name, `election`.
#[derive(Clone, Debug)]
pub struct RaftCertificates(Arc<WorkDir>);

impl RaftCertificates {
    /// An authority, and certificates for that many members, for clients and for an administrator.
    ///
    /// # Errors
    /// When the files cannot be written.
    pub fn new(members: usize) -> Result<Self> {
        let folder = WorkDir::new("raft-tls-")?;
        let issuer = authority(folder.path())?;
        let both = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let nodes = (1..=members).map(|id| (format!("node-{id}"), format!("node-{id}.election")));
        let others = ["client", "admin"].map(|who| (who.to_owned(), format!("testkit.{who}.election")));
        for (file, name) in nodes.chain(others) {
            issue(folder.path(), &file, &name, &[&name], &both, &issuer)?;
        }
        Ok(Self(Arc::new(folder)))
    }

    /// The folder of the files: `ca.pem`, and `NAME.pem` and `NAME.key` of `node-1`, …, `client` and `admin`.
    pub fn folder(&self) -> &Path {
        self.0.path()
    }

    /// The parameters of a URL with the files of `who`.
    pub fn query(&self, who: &str) -> String {
        let folder = self.folder().display();
        format!("ca={folder}/ca.pem&cert={folder}/{who}.pem&key={folder}/{who}.key")
    }
}

/// The names of a server on loopback.
const LOOPBACK: [&str; 2] = ["localhost", "127.0.0.1"];

/// Makes an authority and writes its certificate to `ca.pem`.
fn authority(folder: &Path) -> Result<Issuer<'static, KeyPair>> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "testkit authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    fs::write(folder.join("ca.pem"), params.self_signed(&key)?.pem())?;
    Ok(Issuer::new(params, key))
}

/// Writes `<name>.pem`, `<name>.key` and both in `<name>-store.pem`.
fn issue(
    folder: &Path,
    name: &str,
    common_name: &str,
    alternatives: &[&str],
    usages: &[ExtendedKeyUsagePurpose],
    issuer: &Issuer<'_, KeyPair>,
) -> Result<()> {
    let mut params =
        CertificateParams::new(alternatives.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>())?;
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.extended_key_usages = usages.to_vec();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let certificate = params.signed_by(&key, issuer)?.pem();
    fs::write(folder.join(format!("{name}.pem")), &certificate)?;
    fs::write(folder.join(format!("{name}.key")), key.serialize_pem())?;
    fs::write(folder.join(format!("{name}-store.pem")), key.serialize_pem() + &certificate)?;
    Ok(())
}
