//! Expiry and rotation of certificates.

use std::time::Duration;

use crate::common::workloads::MonitoredLeadership;
use crate::common::{Cluster, WithTtl, elapsed, eventually, secured, soon};
use election_embedded::testing::certificates::{Authority, Files, VALID, Validity};

use election_core::clock::Instant;
use election_core::{Candidate, Coordinator, Loss};
use futures::StreamExt;
use testkit::log;

const TTL: Duration = Duration::from_secs(8);
/// How long the first certificates last.
const FIRST: Duration = Duration::from_secs(45);

/// The client whose certificate rotates. No other test may use this name, because all tests share this
/// process's log.
const CLIENT: &str = "rotating.client.election";
const RELOADED: &str = "new certificate files are in use";

/// Waits until every node and the client have reloaded their certificate files `sets` times.
async fn wait_for_reloads(cluster: &mut Cluster, sets: usize) {
    for id in 1..=3 {
        let reloads = |log: String| log.matches(RELOADED).count();
        eventually("a reload", async || (reloads(cluster.node(id).log()) >= sets).then_some(())).await;
    }
    let reloads = || log::lines(&[RELOADED, "own=rotating.client"]).len();
    eventually("the client's reload", async || (reloads() >= sets).then_some(())).await;
}

/// Issues all certificates, and returns the client's files.
fn issue(authority: &Authority, validity: Validity) -> Files {
    for id in 1..=3 {
        authority.issue(&format!("node-{id}.election"), &[&format!("node-{id}.election")], validity);
    }
    authority.issue(CLIENT, &[CLIENT], validity)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_and_their_authority_rotate_without_disruption() {
    let mut cluster = Cluster::prepare_secure("profile=wan");
    log::record();
    let begun = Instant::now();
    let files = issue(cluster.authority(), Validity(-60, FIRST.as_secs().cast_signed()));
    let config = secured(cluster.client_config().with_ttl(TTL), &files);
    cluster.form();
    let ca = cluster.authority().ca.clone();
    let client = soon("a client", Coordinator::connect(config)).await.unwrap();
    let monitored = MonitoredLeadership::lead(&cluster, client).await;

    // As in the README: trust both authorities, replace the certificates, and then drop the old authority.
    let new = Authority::new(cluster.dir.path(), "new-ca");
    let new_ca = new.ca.clone();
    let pem = |path: &std::path::Path| std::fs::read_to_string(path).unwrap();
    let put = |contents: String| {
        std::fs::write(ca.with_extension("new"), contents).unwrap();
        std::fs::rename(ca.with_extension("new"), &ca).unwrap();
    };
    put(pem(&ca) + &pem(&new_ca));
    wait_for_reloads(&mut cluster, 1).await;
    issue(&new, VALID);
    wait_for_reloads(&mut cluster, 2).await;
    // Wait until the old connections have drained and closed.
    tokio::time::sleep(Duration::from_secs(18)).await;
    put(pem(&new_ca));
    wait_for_reloads(&mut cluster, 3).await;
    // Wait until the first certificates have expired, plus a TTL.
    let end = FIRST + Duration::from_secs(5);
    tokio::time::sleep(end.saturating_sub(elapsed(begun)) + TTL).await;
    monitored.assert_held(&cluster).await;
    for id in 1..=3 {
        let log = cluster.node(id).log();
        // Connections were replaced before they had to be closed.
        assert!(
            log.contains("reconnected to rotate a certificate") && !log.contains("no longer accepted"),
            "{log}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_certificate_disconnects_and_a_new_one_reconnects() {
    let mut cluster = Cluster::prepare_secure("profile=wan");
    issue(cluster.authority(), VALID);
    cluster.form();
    let config = cluster.client_config().with_ttl(TTL);
    let short =
        cluster.authority().issue("test.client.election", &["test.client.election"], Validity(-60, 8));
    let client = soon("a client", Coordinator::connect(secured(config, &short))).await.unwrap();
    let elector = client.elector("e").unwrap();
    let candidate = || Candidate::new("c").unwrap();
    let leadership = soon("won", elector.campaign(candidate())).await.unwrap();
    let mut events = elector.observe();
    let loss = soon("the certificate to run out", leadership.ended()).await;
    assert!(matches!(loss, Loss::Unproven | Loss::SessionExpired), "{loss:?}");
    cluster.node(1).logs("certificate expired").await;
    let error = soon("refused", elector.campaign(candidate())).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("CertificateExpired"), "{error}");
    cluster.authority().client("test", "election");
    let leadership = soon("won again, without a restart", async {
        loop {
            match elector.campaign(candidate()).await {
                Ok(leadership) => return leadership,
                Err(error) => assert!(error.to_string().contains("CertificateExpired"), "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    leadership.check().unwrap();
    soon("the same observation to see it", async {
        while events.next().await.unwrap().unwrap().leader().is_none_or(|it| it.token != leadership.token()) {
        }
    })
    .await;
}
