//! TLS support for [`Connector`], compiled only with the `tls-aws-lc-rs` feature.

use std::io;
use std::sync::{Arc, OnceLock};

use election_core::Result;
use election_core::backend::Secrets;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::crypto::CryptoProvider;
use zookeeper_client as zk;

use super::Connector;
use crate::config::SYNTAX;
use crate::error::invalid;

impl Connector {
    /// Adds TLS, if it is configured, and updates the certificates that all clients share.
    pub(super) fn with_tls(self, secrets: &Secrets, shared: &OnceLock<zk::TlsDynamicCerts>) -> Result<Self> {
        let (Some(tls), Some(ca)) = (secrets.tls_client()?, &secrets.ca) else { return Ok(self) };
        // The ZooKeeper client cannot be passed a crypto provider. Without a default provider it would
        // install one itself, or panic if two are compiled in.
        if CryptoProvider::get_default().is_none() {
            return Err(invalid(
                "`zks://` requires a default rustls crypto provider: add `rustls = \"0.23\"` to Cargo.toml, and call \
                 `rustls::crypto::aws_lc_rs::default_provider().install_default()` before connecting",
            ));
        }
        let roots = zk::TlsCa::from_pem(ca.text()?).map_err(|why| ca.invalid(why))?;
        let mut current = zk::TlsCerts::builder().with_ca(roots);
        if let Some((cert, key)) = &secrets.identity {
            let identity = zk::TlsIdentity::from_pem(cert.text()?, key.text()?);
            current = current.with_identity(identity.map_err(|why| key.invalid(why))?);
        }
        let current = current.build().map_err(|why| ca.invalid(why))?;
        let shared = shared.get_or_init(|| zk::TlsDynamicCerts::new(current.clone()));
        shared.update(current);
        let template = self.template.with_tls(zk::TlsOptions::new().with_certs(shared.clone()));
        Ok(Self { template, tls: Some(Arc::new(tls).into()), ..self })
    }

    /// Performs the same TLS handshake as the client, to diagnose a failure. The client does not report why
    /// its handshake failed.
    pub(crate) async fn handshake(
        &self,
        server: &str,
        stream: TcpStream,
    ) -> io::Result<TlsStream<TcpStream>> {
        let host = SYNTAX.address(server).map_err(io::Error::other)?.host;
        let tls = self.tls.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        tls.connect(host.try_into().map_err(io::Error::other)?, stream).await
    }
}
