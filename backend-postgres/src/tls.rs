//! [`Tls`]: libpq's `sslmode` and certificate files, and the rustls configuration that implements them.

mod verifier;

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use election_core::backend::Secrets;
use election_core::backend::url::Parameter;
use election_core::{Credential, Result, TlsOptions};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{ALL_VERSIONS, ClientConfig, ProtocolVersion, SupportedProtocolVersion};

use crate::error::invalid;
use crate::libpq::{Parameters, user_file};
use verifier::{Verifier, public_key};

/// `sslmode`, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

const MODES: [(&str, Mode); 6] = [
    ("disable", Mode::Disable),
    ("allow", Mode::Allow),
    ("prefer", Mode::Prefer),
    ("require", Mode::Require),
    ("verify-ca", Mode::VerifyCa),
    ("verify-full", Mode::VerifyFull),
];

#[derive(Debug, Clone)]
pub(crate) struct Tls {
    pub(crate) mode: Mode,
    /// If there is a `ca`, the server's certificate is verified in every mode, as in libpq.
    pub(crate) files: TlsOptions,
    uses_system_roots: bool,
    versions: Vec<&'static SupportedProtocolVersion>,
    sends_name: bool,
}

impl Default for Tls {
    fn default() -> Self {
        Self {
            mode: Mode::Prefer,
            files: TlsOptions::default(),
            uses_system_roots: false,
            versions: ALL_VERSIONS.into(),
            sends_name: true,
        }
    }
}

impl Tls {
    /// Reads the TLS settings. `ours` has the URL's `ca`, `cert` and `key`, which take precedence over libpq's
    /// `sslrootcert`, `sslcert` and `sslkey`.
    pub(crate) fn read(parameters: &Parameters, ours: TlsOptions) -> Result<Self> {
        let mut uses_system_roots = ours.ca.is_none() && parameters.get("sslrootcert") == Some("system");
        let mut mode = read_mode(parameters, ours.ca.is_some(), uses_system_roots)?;
        if mode == Mode::Disable {
            return Ok(Self { mode, ..Self::default() });
        }
        // libpq skips a missing file even if it was specified explicitly. Here a missing file is an error, because
        // a typo would otherwise disable verification.
        let file = |name, default| match parameters.get(name) {
            // As in sqlx, an environment variable may contain the PEM data itself instead of a path.
            Some(pem) if parameters.is_from_variable(name) && pem.trim_start().starts_with("-----BEGIN") => {
                Ok(Some(Credential::new(pem)))
            }
            Some(path) => Credential::parse(name, path.into()).map(Some),
            None => Ok(default_file(default).map(Credential::file)),
        };
        let mut files = ours;
        if files.ca.is_none() && !uses_system_roots {
            files.ca = file("sslrootcert", "root.crt")?;
        }
        // Without a root certificate, libpq fails, but sqlx uses the system's roots, and so do we. Anyone can get a
        // certificate from a public CA, so the host name must be verified too.
        if files.ca.is_none() && mode >= Mode::VerifyCa {
            (mode, uses_system_roots) = (Mode::VerifyFull, true);
        }
        if parameters.choose("sslcertmode", &[("allow", true), ("disable", false)])? != Some(false) {
            let cert = file("sslcert", "postgresql.crt")?;
            // Containers often set `PGSSLCERT` to a missing file, to stop libpq from searching an unreadable home
            // directory.
            let is_skipped = parameters.is_from_variable("sslcert")
                && parameters
                    .get("sslcert")
                    .is_some_and(|path| !path.contains("-----BEGIN") && is_missing(path));
            files.cert = files.cert.or(cert.filter(|_| !is_skipped));
            if files.cert.is_some() || parameters.is_in_url("sslkey") {
                files.key = files.key.or(file("sslkey", "postgresql.key")?);
            }
        }
        if files.ca.is_some() || uses_system_roots {
            refuse_revocation_lists(parameters)?;
        }
        let sends_name = parameters.choose("sslsni", &[("1", true), ("0", false)])?.unwrap_or(true);
        Ok(Self { mode, files, uses_system_roots, versions: read_versions(parameters)?, sends_name })
    }

    /// Requires TLS, and verifies the server's certificate and name against `files`.
    pub(crate) fn verified_by(self, files: TlsOptions) -> Self {
        Self { mode: Mode::VerifyFull, files, uses_system_roots: false, ..self }
    }

    pub(crate) fn has_roots(&self) -> bool {
        self.uses_system_roots || self.files.ca.is_some()
    }

    pub(crate) fn client(&self, provider: Arc<CryptoProvider>, secrets: &Secrets) -> Result<ClientConfig> {
        let roots = match &secrets.ca {
            Some(ca) => Some(ca.roots().and(ca.certificates())?),
            None if self.uses_system_roots => Some(system_roots()?),
            None => None,
        };
        let verifier =
            Verifier::new(roots, self.mode == Mode::VerifyFull, provider.signature_verification_algorithms);
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&self.versions)
            .map_err(|why| invalid(why.to_string()))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut client = match &secrets.identity {
            // Avoid `with_client_auth_cert`, which rejects X.509 version 1 certificates.
            Some((cert, key)) => {
                let chain = cert.certificates()?;
                let signer = provider.key_provider.load_private_key(key.private_key()?);
                let signer = signer.map_err(|why| key.invalid(why))?;
                if signer.public_key() != Some(public_key(&chain[0]).map_err(|why| cert.invalid(why))?) {
                    return Err(key.invalid("the key does not match the certificate"));
                }
                let identity = SingleCertAndKey::from(CertifiedKey::new(chain, signer));
                builder.with_client_cert_resolver(Arc::new(identity))
            }
            None => builder.with_no_client_auth(),
        };
        client.enable_sni = self.sends_name;
        // `sslnegotiation=direct` requires ALPN.
        client.alpn_protocols = vec![b"postgresql".into()];
        Ok(client)
    }
}

fn read_mode(parameters: &Parameters, has_ca: bool, uses_system_roots: bool) -> Result<Mode> {
    let mode = match parameters.choose("sslmode", &MODES)? {
        Some(mode) if has_ca && mode < Mode::Require && parameters.is_in_url("sslmode") => {
            return Err(parameters.refuse("sslmode", "`ca` requires TLS, so remove `sslmode` or `ca`"));
        }
        _ if has_ca => Mode::VerifyFull,
        Some(mode) => mode,
        // libpq would keep `prefer` here, and fall back to plain text if certificate verification fails.
        None if uses_system_roots || parameters.is_in_url("sslrootcert") => Mode::VerifyFull,
        None if parameters.get("requiressl") == Some("1") => Mode::Require,
        None => Mode::Prefer,
    };
    if uses_system_roots && mode != Mode::VerifyFull {
        return Err(parameters.refuse("sslmode", "`sslrootcert=system` requires `sslmode=verify-full`"));
    }
    if mode < Mode::Require && parameters.get("sslnegotiation") == Some("direct") {
        return Err(parameters.refuse("sslnegotiation", "direct TLS requires `sslmode=require` or stronger"));
    }
    Ok(mode)
}

fn read_versions(parameters: &Parameters) -> Result<Vec<&'static SupportedProtocolVersion>> {
    let minors = [("TLSv1", 0), ("TLSv1.1", 1), ("TLSv1.2", 2), ("TLSv1.3", 3)];
    let lowest = parameters.choose("ssl_min_protocol_version", &minors)?.unwrap_or(2).max(2);
    let highest = parameters.choose("ssl_max_protocol_version", &minors)?.unwrap_or(3);
    if highest < lowest {
        return Err(parameters.refuse("ssl_max_protocol_version", &format!("use at least TLSv1.{lowest}")));
    }
    let minor = |version| if version == ProtocolVersion::TLSv1_2 { 2 } else { 3 };
    Ok(ALL_VERSIONS.iter().copied().filter(|it| (lowest..=highest).contains(&minor(it.version))).collect())
}

fn refuse_revocation_lists(parameters: &Parameters) -> Result<()> {
    let why = "revocation lists are not supported: remove the list, and trust only CAs that have revoked no certificates";
    if let Some(name) = ["sslcrl", "sslcrldir"].into_iter().find(|name| parameters.get(name).is_some()) {
        return Err(parameters.refuse(name, why));
    }
    default_file("root.crl").map_or(Ok(()), |file| Err(invalid(format!("found {file:?}, but {why}"))))
}

fn is_missing(path: &str) -> bool {
    fs::metadata(path).is_err_and(|why| matches!(why.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory))
}

fn default_file(name: &str) -> Option<PathBuf> {
    user_file(&format!(".postgresql/{name}"), name).filter(|file| file.exists())
}

fn system_roots() -> Result<Vec<CertificateDer<'static>>> {
    Some(rustls_native_certs::load_native_certs().certs).filter(|roots| !roots.is_empty()).ok_or_else(|| {
        invalid("the system has no root certificates to verify the server: set `sslrootcert=FILE`, or install `ca-certificates`")
    })
}
