//! Checks that the library installs no rustls crypto provider, and uses the one that the
//! process has installed.
//!
//! This file has a single test, because the installed provider is global to the process.

#![cfg(any(
    feature = "postgres",
    feature = "kubernetes",
    feature = "etcd",
    feature = "zk-tls-aws-lc-rs",
    feature = "raft",
    feature = "paxos",
    feature = "redis",
    feature = "s3"
))]

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use election::ErrorKind;
use rustls::crypto::{CryptoProvider, KeyProvider};
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::SigningKey;

/// A key provider that records that it was called, and rejects every key.
#[derive(Debug)]
struct NoKeys(AtomicBool);

impl KeyProvider for NoKeys {
    fn load_private_key(
        &self,
        _: PrivateKeyDer<'static>,
    ) -> Result<std::sync::Arc<dyn SigningKey>, rustls::Error> {
        self.0.store(true, Ordering::SeqCst);
        Err(rustls::Error::General("this provider has no keys".into()))
    }
}

#[tokio::test]
async fn no_backend_installs_a_provider_and_each_uses_the_installed_one() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let (cert, key) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
    let issued = rcgen::generate_simple_self_signed(["a.client.election".to_owned()])?;
    fs::write(&cert, issued.cert.pem())?;
    fs::write(&key, issued.signing_key.serialize_pem())?;
    let rest = format!("timeout=100ms&ca={0}&cert={0}&key={1}", cert.display(), key.display());
    let url = |scheme: &str| match scheme {
        "s3" => format!("s3://key:secret@bucket?endpoint=https://127.0.0.1:1&{rest}"),
        _ => format!("{scheme}://127.0.0.1:1?{rest}"),
    };
    let schemes = [
        ("postgres", cfg!(feature = "postgres")),
        ("kubernetes", cfg!(feature = "kubernetes")),
        ("etcds", cfg!(feature = "etcd")),
        ("zks", cfg!(feature = "zk-tls-aws-lc-rs")),
        ("rafts", cfg!(feature = "raft")),
        ("paxos+tls", cfg!(feature = "paxos")),
        ("rediss", cfg!(feature = "redis")),
        ("s3", cfg!(feature = "s3")),
    ];
    let schemes = || schemes.iter().filter(|(_, is_enabled)| *is_enabled).map(|(scheme, _)| *scheme);

    for scheme in schemes() {
        let connected = election::connect(&url(scheme)).await;
        if scheme == "zks" {
            let error = connected.unwrap_err();
            assert!(
                error.kind() == ErrorKind::InvalidConfig && error.to_string().contains("install_default"),
                "{error}"
            );
        } else {
            let _ = connected?.close().await;
        }
        assert!(CryptoProvider::get_default().is_none(), "{scheme}:// has installed a provider");
    }

    static KEYS: NoKeys = NoKeys(AtomicBool::new(false));
    let named = election_core::backend::crypto_provider()?;
    CryptoProvider { key_provider: &KEYS, ..(*named).clone() }.install_default().expect("none is installed");
    for scheme in schemes() {
        let error = election::connect(&url(scheme)).await.unwrap_err();
        assert!(KEYS.0.swap(false, Ordering::SeqCst), "{scheme}:// has used another provider: {error}");
    }
    Ok(())
}
