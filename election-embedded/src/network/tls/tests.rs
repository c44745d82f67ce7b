//! Loading, verifying and rotating certificates.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use election_core::backend::ErrorExt;
use election_core::{Credential, TlsOptions};
use tempfile::TempDir;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};

use super::{Certificates, Identity, PeerCertificates, PeerRole, TlsConfig, Verdict};
use crate::testing::certificates::{Authority, EXPIRED, Files, VALID, Validity};

async fn load(of: &Files, node: Option<u64>) -> Result<Arc<Certificates>, String> {
    Certificates::load(&of.options(), "c", node).await.map(Arc::new).map_err(|error| error.reason())
}

fn authority(name: &str) -> (TempDir, Authority) {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new(dir.path(), name);
    (dir, authority)
}

async fn chain(of: &Files, node: Option<u64>) -> super::Chain {
    load(of, node).await.unwrap().current().await.unwrap().chain().to_vec()
}

fn replace(path: &Path, by: &Path) {
    let new = path.with_extension("new");
    fs::copy(by, &new).unwrap();
    fs::rename(&new, path).unwrap();
}

#[tokio::test]
async fn invalid_files_fail_at_startup_with_the_reason() {
    let (dir, ca) = authority("ca");
    let other = Authority::new(dir.path(), "other");
    let good = ca.node(1, "c");
    assert_eq!(load(&good, Some(1)).await.unwrap().current().await.unwrap().own, Identity::Node(1));
    let garbage = dir.path().join("garbage.pem");
    fs::write(&garbage, "no certificate").unwrap();
    let missing = dir.path().join("missing.pem");
    let with_cert = |cert: &Path| Files { cert: cert.into(), ..good.clone() };
    for (bad, node, says) in [
        (Files { ca: missing.clone(), ..good.clone() }, Some(1), "missing.pem: cannot be read"),
        (Files { ca: garbage.clone(), ..good.clone() }, Some(1), "ca is "),
        (Files { key: garbage.clone(), ..good.clone() }, Some(1), "not a private key in PEM form"),
        (with_cert(&garbage), Some(1), "it holds no certificate in PEM form"),
        (with_cert(&ca.node(2, "c").cert), Some(1), "key"),
        (ca.node(2, "c"), Some(1), "its names are node-2.c, but this process needs node-1.c"),
        (ca.client("x", "c"), Some(1), "its names are x.client.c, but this process needs node-1.c"),
        (ca.node(1, "d"), Some(1), "its names are node-1.d, but this process needs node-1.c"),
        (ca.issue("w", &["*.c"], VALID), Some(1), "its names are no DNS name other than wildcards"),
        (ca.issue("two", &["node-1.c", "x.client.c"], VALID), Some(1), "exactly one DNS name for this"),
        (
            ca.issue("none", &[], VALID),
            None,
            "no DNS name other than wildcards, but this process needs NAME.client.c",
        ),
        (ca.issue("old", &["node-1.c"], EXPIRED), Some(1), "expired"),
        (good.trusting(&other), Some(1), "UnknownIssuer"),
    ] {
        let error = load(&bad, node).await.unwrap_err();
        assert!(error.contains(says), "no {says:?} in {error}");
    }
    load(&ca.issue("host", &["db7.example.org", "node-1.c"], VALID), Some(1)).await.unwrap();
    load(&ca.node(1, "c"), None).await.unwrap();
}

#[tokio::test]
async fn the_days_until_expiry_are_computed() {
    const DAY: i64 = 24 * 60 * 60;
    let (_dir, ca) = authority("ca");
    for (validity, days) in [(VALID, 0), (Validity(-60, DAY * 21 / 2), 10), (Validity(-60, DAY * 1000), 365)]
    {
        let config =
            load(&ca.issue("node", &["node-1.c"], validity), Some(1)).await.unwrap().current().await.unwrap();
        assert_eq!(config.days_left(UnixTime::now()), days);
    }
}

/// An attacker needs no private key to present a long chain.
#[tokio::test]
async fn a_long_chain_is_rejected() {
    let (_dir, ca) = authority("ca");
    let node = ca.node(1, "c");
    let config = load(&node, Some(1)).await.unwrap().current().await.unwrap();
    let shown = |between: usize| vec![config.chain()[0].clone(); 1 + between];
    assert_eq!(config.verify_client(&shown(4), UnixTime::now()), Ok(()));
    assert_eq!(config.verify_server(&shown(4), 1, UnixTime::now()), Ok(()));
    for refused in [
        config.verify_client(&shown(5), UnixTime::now()),
        config.verify_server(&shown(5), 1, UnixTime::now()),
    ] {
        let error = refused.unwrap_err();
        assert!(error.contains("the chain has 5 intermediate certificates, the limit is 4"), "{error}");
    }
}

#[tokio::test]
async fn a_node_is_trusted_only_under_its_own_name() {
    let (dir, ca) = authority("ca");
    let config = load(&ca.client("x", "c"), None).await.unwrap().current().await.unwrap();
    let now = UnixTime::now();
    let one = chain(&ca.node(1, "c"), Some(1)).await;
    assert_eq!(config.verify_server(&one, 1, now), Ok(()));
    assert!(config.verify_server(&one, 2, now).unwrap_err().contains("node-1.c"));
    // A wildcard certificate, or a certificate with several nodes' names, must not be accepted for any node.
    for (file, names, shown) in
        [("wild", &["*.c"][..], "*.c"), ("both", &["node-1.c", "node-2.c"], "it is for node-1.c, node-2.c")]
    {
        let certificate = CertificateDer::from_pem_file(ca.issue(file, names, VALID).cert).unwrap();
        let error = config.verify_server(&[certificate], 1, now).unwrap_err();
        assert!(error.contains(shown), "{error}");
    }
    let stranger = Authority::new(dir.path(), "stranger");
    let theirs = chain(&stranger.node(1, "c"), Some(1)).await;
    assert!(config.verify_server(&theirs, 1, now).unwrap_err().contains("UnknownIssuer"));
    assert!(config.verify_client(&theirs, now).unwrap_err().contains("UnknownIssuer"));
    assert!(config.verify_server(&[], 1, now).is_err() && config.verify_client(&[], now).is_err());
    let later = UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs() + 3600));
    assert!(config.verify_server(&one, 1, later).unwrap_err().contains("expired"));
}

#[tokio::test]
async fn valid_new_files_are_adopted_and_invalid_ones_ignored() {
    let (dir, ca) = authority("ca");
    let own = ca.node(1, "c");
    let credentials = load(&own, Some(1)).await.unwrap();
    let first = credentials.current().await.unwrap();
    let pause = || tokio::time::sleep(Duration::from_millis(1100));
    pause().await;
    assert!(Arc::ptr_eq(&first, &credentials.current().await.unwrap()), "nothing has changed");
    // A half-finished rotation is ignored: the certificate is new, but the key is still old.
    let next = ca.issue("next", &["node-1.c"], VALID);
    replace(&own.cert, &next.cert);
    pause().await;
    assert!(Arc::ptr_eq(&first, &credentials.current().await.unwrap()));
    fs::remove_file(&own.key).unwrap();
    pause().await;
    assert!(Arc::ptr_eq(&first, &credentials.current().await.unwrap()));
    replace(&own.key, &next.key);
    pause().await;
    let second = credentials.current().await.unwrap();
    assert_ne!(second.chain(), first.chain());
    // Another member's certificate is not adopted.
    let wrong = ca.issue("wrong", &["node-2.c"], VALID);
    replace(&own.cert, &wrong.cert);
    replace(&own.key, &wrong.key);
    pause().await;
    assert!(Arc::ptr_eq(&second, &credentials.current().await.unwrap()));
    // A certificate that is installed early is adopted once it is valid.
    let early = ca.issue("early", &["node-1.c"], Validity(8, 1800));
    replace(&own.cert, &early.cert);
    replace(&own.key, &early.key);
    pause().await;
    assert!(Arc::ptr_eq(&second, &credentials.current().await.unwrap()));
    let taken = async {
        while Arc::ptr_eq(&second, &credentials.current().await.unwrap()) {
            pause().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), taken).await.expect("taken");
    drop(dir);
}

#[tokio::test]
async fn corrupt_files_cause_no_panic() {
    let (_dir, ca) = authority("ca");
    let good = ca.node(1, "c");
    let read = |file: &Path| fs::read(file).unwrap();
    let mut refused = 0;
    let whole = || [&good.ca, &good.cert, &good.key].map(|file| read(file));
    let load = async |contents: [Vec<u8>; 3]| {
        let [ca, cert, key] = contents.map(Credential::new);
        Certificates::load(&TlsOptions::new(ca).with_identity(cert, key), "c", Some(1)).await
    };
    load(whole()).await.unwrap();
    for step in 0..300usize {
        let mut contents = whole();
        let file = &mut contents[step % 3];
        let at = step * 7919 % file.len();
        match step % 4 {
            0 => file.truncate(at),
            1 => file[at] ^= 1 << (step % 8),
            2 => file[at] = b'A' + (step % 26) as u8,
            _ => drop(file.splice(at..at, [b'\n', 0xff, 0])),
        }
        refused += usize::from(load(contents).await.is_err());
    }
    assert!(refused > 200, "{refused}");
}

#[tokio::test]
async fn a_failing_callback_is_waited_for_at_the_start_and_keeps_the_certificates_later() {
    let (_dir, ca) = authority("ca");
    let files = ca.node(1, "c");
    let is_up = Arc::new(AtomicBool::new(false));
    let vault = is_up.clone();
    let key = fs::read(&files.key).unwrap();
    let fetch = move || {
        std::future::ready(vault.load(Ordering::SeqCst).then(|| key.clone()).ok_or("the vault is down"))
    };
    let options = files.options().with_identity(Credential::file(&files.cert), Credential::callback(fetch));
    let certificates = Certificates::load(&options, "c", Some(1)).await.unwrap();
    assert!(certificates.current().await.unwrap_err().is_retryable());
    is_up.store(true, Ordering::SeqCst);
    let first = certificates.current().await.unwrap();
    is_up.store(false, Ordering::SeqCst);
    tokio::time::sleep(super::RELOAD_INTERVAL + Duration::from_millis(100)).await;
    assert!(Arc::ptr_eq(&first, &certificates.current().await.unwrap()));
}

/// Returns the certificate state of a connection from the client `own` to node 1.
async fn peer(own: &Arc<Certificates>, node: &Files) -> (PeerCertificates, Arc<TlsConfig>) {
    let config = own.current().await.unwrap();
    (
        PeerCertificates::new(own.clone(), config.clone(), chain(node, Some(1)).await, PeerRole::Server(1)),
        config,
    )
}

#[tokio::test]
async fn a_connection_is_replaced_before_expiry_and_closed_after_it() {
    let (_dir, ca) = authority("ca");
    let client = load(&ca.client("x", "c"), None).await.unwrap();
    let now = UnixTime::now();
    let after = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs() + seconds));
    let (mut peer, config) = peer(&client, &ca.issue("n", &["node-1.c"], Validity(-60, 600))).await;
    assert_eq!(peer.revalidate_at(config.clone(), now), Verdict::Valid);
    assert_eq!(peer.revalidate_at(config.clone(), after(530)), Verdict::Valid);
    assert_eq!(
        peer.revalidate_at(config.clone(), after(560)),
        Verdict::Reconnect,
        "less than a minute is left"
    );
    assert!(
        matches!(peer.revalidate_at(config, after(610)), Verdict::Invalid(why) if why.contains("expired"))
    );
}

#[tokio::test]
async fn new_files_cause_a_reconnect_and_a_removed_ca_closes_the_connection() {
    let (dir, ca) = authority("ca");
    let own = load(&ca.client("x", "c"), None).await.unwrap();
    let (mut peer, _) = peer(&own, &ca.node(1, "c")).await;
    let fresh = load(&ca.client("x", "c"), None).await.unwrap().current().await.unwrap();
    assert_eq!(peer.revalidate_at(fresh, UnixTime::now()), Verdict::Reconnect);
    let other = Authority::new(dir.path(), "other");
    let moved = load(&other.client("x", "c"), None).await.unwrap().current().await.unwrap();
    assert!(
        matches!(peer.revalidate_at(moved.clone(), UnixTime::now()), Verdict::Invalid(why) if why.contains("UnknownIssuer"))
    );
    // Repeat on the server side, which revalidates its peer but never reconnects.
    let config = own.current().await.unwrap();
    let of_caller = chain(&ca.client("y", "c"), None).await;
    let mut caller = PeerCertificates::new(own.clone(), config, of_caller, PeerRole::Client);
    let fresh = load(&ca.client("x", "c"), None).await.unwrap().current().await.unwrap();
    assert_eq!(caller.revalidate_at(fresh, UnixTime::now()), Verdict::Valid);
    assert!(matches!(caller.revalidate_at(moved, UnixTime::now()), Verdict::Invalid(_)));
}
