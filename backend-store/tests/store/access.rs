//! Passwords, ACLs and TLS.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use election_conformance::assert_safe;
use election_core::ErrorKind;
use testkit::minio::Minio;
use testkit::minio::{ACCESS_KEY, SECRET};
use testkit::ports::Port;
use testkit::redis::RedisOptions;
use testkit::store::Cells;
use testkit::tls::Certificates;

use crate::support::{
    ELECTION, LONG_TTL, PATIENCE, ROOT, connect, hands_over, lead, lead_once, on_redis_and_valkey, refused,
    renewed, short_ttl, start_redis, url_of,
};

fn with_login(url: &str, login: &str) -> String {
    url.replacen("://", &format!("://{login}@"), 1)
}

fn with_ca(url: &str, certificates: &Certificates) -> String {
    format!("{url}&ca={}", certificates.authority().display())
}

on_redis_and_valkey!(a_password_is_needed_and_never_shown);
async fn a_password_is_needed_and_never_shown(options: RedisOptions) -> Result<()> {
    let (server, url) = start_redis(options, LONG_TTL).await?;
    server.run("CONFIG SET requirepass hunter2").await?;
    for login in ["hunter2", ":hunter2", "default:hunter2"] {
        lead_once(&with_login(&url, login)).await?;
    }
    for url in [with_login(&url, ":hunter3"), with_login(&url, "nobody:hunter2"), url] {
        let shown = refused(&url, ErrorKind::PermissionDenied, "login").await?;
        assert!(!shown.contains("hunter"), "{shown}");
    }
    Ok(())
}

on_redis_and_valkey!(a_leader_outlasts_the_rotation_of_its_password);
async fn a_leader_outlasts_the_rotation_of_its_password(options: RedisOptions) -> Result<()> {
    let (server, url) = start_redis(options, short_ttl()).await?;
    let file = server.folder().join("password");
    fs::write(&file, "first\n")?;
    server.run("ACL SETUSER app on >first ~* &* +@all").await?;
    let process = connect(&format!("{}&password_file={}", with_login(&url, "app"), file.display())).await?;
    let leader = lead(&process).await?;
    fs::write(&file, "second\n")?;
    server.run("ACL SETUSER app resetpass >second").await?;
    assert_eq!(server.ask::<u32>("CLIENT KILL USER app").await?, 1);
    renewed(&leader).await?;
    renewed(&leader).await
}

on_redis_and_valkey!(a_forged_hint_changes_nothing);
async fn a_forged_hint_changes_nothing(options: RedisOptions) -> Result<()> {
    let (server, url) = start_redis(options, LONG_TTL).await?;
    let process = connect(&url).await?;
    let leader = lead(&process).await?;
    leader.save_checkpoint("honest").await?;
    let key = format!("election.{ELECTION}");
    let (_, cell) = server.get(ROOT, &key).await?.context("no cell")?;
    let forged = String::from_utf8(cell)?.replace("honest", "forged");
    // A process may ignore even a valid hint, for example while it is reading the cell, so send several.
    let is_accepted = async |secret: &str| -> Result<bool> {
        for _ in 0..10 {
            let (version, _) = server.get(ROOT, &key).await?.context("no cell")?;
            server.publish(ROOT, secret, &format!("{key} {version} {version} {forged}")).await?;
            // The response to this read arrives after the hint, so the hint has been received by then. The next
            // write stores the leader's cached copy of the cell, which reveals whether the hint was accepted.
            process.checkpoint("other").await?;
            leader.set_value("v").await?;
            if leader.load_checkpoint().await?.value == "forged" {
                return Ok(true);
            }
        }
        Ok(false)
    };
    assert_safe!(!is_accepted("guess").await?, "a hint with a wrong signature changed the checkpoint");
    let secret: String = server.ask("HGET election @name").await?;
    assert!(is_accepted(&secret).await?, "the test's hints are ignored even with the right signature");
    Ok(())
}

on_redis_and_valkey!(the_documented_acl_is_enough_and_each_part_is_needed);
async fn the_documented_acl_is_enough_and_each_part_is_needed(options: RedisOptions) -> Result<()> {
    let mut docs = include_str!("../../src/redis.rs").lines();
    let acl =
        docs.find_map(|line| line.strip_prefix("//! ACL SETUSER app on >PASSWORD ")).context("no ACL")?;
    assert!(std::fs::read_to_string("../docs/backends/redis.md")?.contains(acl), "the docs have two ACLs");
    // Do not test `resetchannels` as a required part, because only Redis 6.2 needs it.
    let acl = &acl.replace("resetchannels ", "");
    for missing in acl.split(' ').chain(["nothing"]) {
        println!("without {missing}");
        let (server, url) = start_redis(options.clone(), LONG_TTL).await?;
        let rights: Vec<&str> = acl.split(' ').filter(|right| *right != missing).collect();
        server.run(&format!("ACL SETUSER app on >hunter2 resetchannels {}", rights.join(" "))).await?;
        let url = with_login(&url, "app:hunter2");
        match missing {
            "nothing" => {
                assert!(hands_over(&url, PATIENCE).await?);
                refused(&format!("{url}&db=1"), ErrorKind::PermissionDenied, "+select").await?;
            }
            // Without Pub/Sub hints, a handover has to wait for the next poll.
            "&election:*" | "+publish" | "+subscribe" => {
                assert!(!hands_over(&url, Duration::from_secs(1)).await?)
            }
            _ => drop(refused(&url, ErrorKind::PermissionDenied, acl).await?),
        }
    }
    Ok(())
}

on_redis_and_valkey!(tls_checks_the_certificates_of_both_sides);
async fn tls_checks_the_certificates_of_both_sides(options: RedisOptions) -> Result<()> {
    let (ours, others, port) = (Certificates::new("app")?, Certificates::new("app")?, Port::lease()?);
    let options = options
        .flags(&["--tls-port", &port.number().to_string()])
        .flags(&["--tls-ca-cert-file", &ours.authority().display().to_string()])
        .flags(&["--tls-cert-file", &ours.server_certificate().display().to_string()])
        .flags(&["--tls-key-file", &ours.server_key().display().to_string()]);
    let (server, _) = start_redis(options, LONG_TTL).await?;
    let url = server.url(&port.address().to_string(), ROOT, LONG_TTL).replace("redis:", "rediss:");
    let identified =
        format!("{url}&cert={}&key={}", ours.client_certificate().display(), ours.client_key().display());
    lead_once(&with_ca(&identified, &ours)).await?;
    refused(&with_ca(&identified, &others), ErrorKind::InvalidConfig, "ca=FILE").await?;

    let anonymous = with_ca(&url, &ours);
    let error = lead_once(&format!("{anonymous}&timeout=1s")).await.unwrap_err();
    assert!(error.to_string().contains("set `cert` and `key`"), "{error}");
    server.run("CONFIG SET tls-auth-clients no").await?;
    lead_once(&anonymous).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn minio_refuses_a_wrong_key() -> Result<()> {
    let server = Minio::start().await?;
    let url = url_of(&server, LONG_TTL);
    for url in [url.replace(SECRET, "hunter2"), url.replacen(ACCESS_KEY, "nobody", 1)] {
        let shown = refused(&url, ErrorKind::PermissionDenied, "credentials").await?;
        assert!(!shown.contains("hunter2") && !shown.contains(SECRET), "{shown}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn https_checks_the_certificate_of_minio() -> Result<()> {
    let server = Minio::start().await?;
    let (ours, others) = (Certificates::new("app")?, Certificates::new("app")?);
    server.restart_with_tls(&ours).await?;
    let url = url_of(&server, LONG_TTL).replace("http:", "https:");
    refused(&with_ca(&url, &others), ErrorKind::InvalidConfig, "ca=FILE").await?;
    lead_once(&with_ca(&url, &ours)).await
}
