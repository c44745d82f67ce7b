//! Certificate authorities and certificates for tests.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use election_core::{Credential, TlsOptions};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use tokio_rustls::rustls::pki_types::UnixTime;

/// A certificate and its key.
#[derive(Debug, Clone)]
pub struct Files {
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl Files {
    /// Returns the files as `TlsOptions`, for a backend's `Config`.
    pub fn options(&self) -> TlsOptions {
        let [ca, cert, key] = [&self.ca, &self.cert, &self.key].map(Credential::file);
        TlsOptions::new(ca).with_identity(cert, key)
    }

    /// Returns the files as URL parameters.
    pub fn query(&self) -> String {
        format!("ca={}&cert={}&key={}", self.ca.display(), self.cert.display(), self.key.display())
    }

    /// Returns the same certificate and key, with `other` as the trusted authority.
    pub fn trusting(&self, other: &Authority) -> Self {
        Self { ca: other.ca.clone(), ..self.clone() }
    }
}

/// The validity period, in seconds relative to now.
#[derive(Debug, Clone, Copy)]
pub struct Validity(pub i64, pub i64);

/// Valid from half an hour ago until half an hour from now.
pub const VALID: Validity = Validity(-1800, 1800);
/// Expired a minute ago.
pub const EXPIRED: Validity = Validity(-1800, -60);

/// A certificate authority that writes its files to one directory.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    dir: PathBuf,
    pub ca: PathBuf,
}

impl Authority {
    /// Creates an authority, and writes its certificate to `<dir>/<name>.pem`.
    pub fn new(dir: &Path, name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let ca = dir.join(format!("{name}.pem"));
        fs::write(&ca, params.self_signed(&key).unwrap().pem()).unwrap();
        Self { issuer: Issuer::new(params, key), dir: dir.into(), ca }
    }

    /// Issues a member's certificate.
    pub fn node(&self, id: u64, cluster: &str) -> Files {
        let name = format!("node-{id}.{cluster}");
        self.issue(&name, &[&name], VALID)
    }

    /// Issues a client's certificate.
    pub fn client(&self, who: &str, cluster: &str) -> Files {
        let name = format!("{who}.client.{cluster}");
        self.issue(&name, &[&name], VALID)
    }

    /// Issues an administrator's certificate.
    pub fn admin(&self, who: &str, cluster: &str) -> Files {
        let name = format!("{who}.admin.{cluster}");
        self.issue(&name, &[&name], VALID)
    }

    /// Issues a certificate for `names`. Writes `<file>.pem` and `<file>.key`, replacing each file
    /// atomically.
    pub fn issue(&self, file: &str, names: &[&str], validity: Validity) -> Files {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name.push(DnType::CommonName, file);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let now = i64::try_from(UnixTime::now().as_secs()).unwrap();
        let at = |seconds: i64| {
            rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(u64::try_from(now + seconds).unwrap())
        };
        (params.not_before, params.not_after) = (at(validity.0), at(validity.1));
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap().pem();
        let place = |end: &str| self.dir.join(format!("{file}.{end}"));
        let files = Files { ca: self.ca.clone(), cert: place("pem"), key: place("key") };
        for (path, contents) in [(&files.cert, certificate), (&files.key, key.serialize_pem())] {
            let new = path.with_extension("new");
            fs::write(&new, contents).unwrap();
            fs::rename(&new, path).unwrap();
        }
        files
    }
}
