//! [`Verifier`]: checks a server's certificate as libpq does.
//!
//! rustls's own verifier follows the Web PKI rules, so it rejects the certificates that the commands in
//! PostgreSQL's manual create: a self-signed certificate that is its own CA, X.509 version 1 certificates, and
//! certificates with the host name only in the common name.

use std::net::IpAddr;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, ServerName, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, TrustAnchor,
    UnixTime,
};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use webpki::RawPublicKeyEntity;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{self, Decode, Encode};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{NameConstraints, SubjectAltName};
use x509_cert::time::Validity;
use x509_cert::{Certificate, TbsCertificate, Version};

#[derive(Debug)]
pub(super) struct Verifier {
    /// The root certificates. With `None`, any certificate is accepted, but the server must still prove that it has
    /// the certificate's private key. Channel binding relies on that proof.
    roots: Option<Vec<CertificateDer<'static>>>,
    /// The parsed `roots`, each with its validity period if that can be read.
    anchors: Vec<(TrustAnchor<'static>, Option<Validity>)>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Verifier {
    pub(super) fn new(
        roots: Option<Vec<CertificateDer<'static>>>,
        checks_name: bool,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Self {
        let anchors = roots.iter().flatten().filter_map(|root| {
            let validity = parse(root).ok().map(|root| *root.tbs_certificate().validity());
            Some((webpki::anchor_from_trusted_cert(root).ok()?.to_owned(), validity))
        });
        Self { anchors: anchors.collect(), roots, checks_name, algorithms }
    }

    /// Returns the roots that are valid at `now`. OpenSSL checks a root's validity period, but rustls does not.
    fn anchors_at(&self, now: UnixTime) -> RootCertStore {
        let valid = self
            .anchors
            .iter()
            .filter(|(_, dates)| dates.is_none_or(|dates| check_dates(&dates, now).is_ok()));
        valid.map(|(anchor, _)| anchor.clone()).collect()
    }

    /// Returns whether `certificate` is signed directly by a root without name constraints.
    fn is_signed_by_root(&self, certificate: &Certificate, anchors: &RootCertStore) -> der::Result<bool> {
        let signed = certificate.tbs_certificate().to_der()?;
        let issuer = certificate.tbs_certificate().issuer().to_der()?;
        let signature = certificate.signature().raw_bytes();
        Ok(anchors.roots.iter().any(|root| {
            root.name_constraints.is_none()
                && issuer.ends_with(&root.subject)
                && is_signed(&webpki::spki_for_anchor(root), self.algorithms.all, &signed, signature)
        }))
    }

    /// Returns whether any CA may have name constraints. Constraints are enforced only for subject alternative
    /// names, so the common name cannot be trusted in that case.
    fn has_name_constraints(&self, intermediates: &[CertificateDer<'_>]) -> bool {
        let is_free = |der| {
            parse(der)
                .is_ok_and(|it| matches!(it.tbs_certificate().get_extension::<NameConstraints>(), Ok(None)))
        };
        self.anchors.iter().any(|(root, _)| root.name_constraints.is_some())
            || !intermediates.iter().all(is_free)
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let certificate = parse(end_entity)?;
        let contents = certificate.tbs_certificate();
        check_dates(contents.validity(), now)?;
        let anchors = self.anchors_at(now);
        let is_root = contents.issuer() == contents.subject() && roots.iter().any(|root| root == end_entity);
        let is_old = contents.version() == Version::V1;
        if !(is_root || is_old && self.is_signed_by_root(&certificate, &anchors).map_err(malformed)?) {
            let parsed = ParsedCertificate::try_from(end_entity)?;
            verify_server_cert_signed_by_trust_anchor(
                &parsed,
                &anchors,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        if self.checks_name {
            let presented =
                names(contents, server, !self.has_name_constraints(intermediates)).map_err(malformed)?;
            if !presented.iter().any(|name| matches(name, &server.to_str())) {
                return Err(CertificateError::NotValidForNameContext {
                    expected: server.to_owned(),
                    presented,
                }
                .into());
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = public_key(certificate)?;
        let mut candidates = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        if candidates.any(|(_, algorithms)| is_signed(&key, algorithms, message, signed.signature())) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Err(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

pub(super) fn public_key(
    certificate: &CertificateDer<'_>,
) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    Ok(parse(certificate)?.tbs_certificate().subject_public_key_info().to_der().map_err(malformed)?.into())
}

fn parse(certificate: &CertificateDer<'_>) -> Result<Certificate, Error> {
    Certificate::from_der(certificate).map_err(malformed)
}

fn check_dates(validity: &Validity, now: UnixTime) -> Result<(), CertificateError> {
    if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
        return Err(CertificateError::NotValidYet);
    }
    if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
        return Err(CertificateError::Expired);
    }
    Ok(())
}

fn malformed(_: der::Error) -> Error {
    CertificateError::BadEncoding.into()
}

fn is_signed(
    key: &SubjectPublicKeyInfoDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> bool {
    RawPublicKeyEntity::try_from(key).is_ok_and(|key| {
        algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
    })
}

/// Returns the certificate's subject alternative names. If `may_add` is set and no alternative name has the same
/// type as `server` (DNS name or IP address), the result includes the common name.
fn names(contents: &TbsCertificate, server: &ServerName<'_>, may_add: bool) -> der::Result<Vec<String>> {
    let (mut names, mut addresses) = (Vec::new(), Vec::new());
    for name in contents.get_extension::<SubjectAltName>()?.into_iter().flat_map(|(_, names)| names.0) {
        match name {
            GeneralName::DnsName(name) => names.push(name.to_string()),
            GeneralName::IpAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes.as_bytes()).map(IpAddr::from);
                let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes.as_bytes()).map(IpAddr::from));
                addresses.extend(address.map(|address| address.to_string()));
            }
            _ => {}
        }
    }
    let of_its_kind = if matches!(server, ServerName::IpAddress(_)) { &addresses } else { &names };
    if may_add && of_its_kind.is_empty() {
        let common = contents.subject().iter().find(|it| it.oid == COMMON_NAME);
        names.extend(common.map(|name| String::from_utf8_lossy(name.value.value()).into_owned()));
    }
    Ok([names, addresses].concat())
}

/// Returns whether a certificate's `name` matches `host`. A leading `*.` matches exactly one label.
fn matches(name: &str, host: &str) -> bool {
    match (name.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((_, hosts))) => {
            host.parse::<IpAddr>().is_err() && domain.eq_ignore_ascii_case(hosts)
        }
        _ => name.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn a_wildcard_stands_for_one_label_of_a_name() {
        assert!(matches("*.example.org", "db.EXAMPLE.org") && matches("DB", "db"));
        for (name, host) in [
            ("*.example.org", "a.db.example.org"),
            ("*.example.org", "example.org"),
            ("d*.example.org", "db.example.org"),
            ("*", "db"),
            ("*.0.0.1", "127.0.0.1"),
        ] {
            assert!(!matches(name, host), "{name} {host}");
        }
    }
}
