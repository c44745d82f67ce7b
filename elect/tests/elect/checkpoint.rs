//! Tests of `elect checkpoint`. `yielding.rs` and `cron.rs` cover saving while COMMAND is being stopped.

use std::{
    fs,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use testkit::Backend;

use crate::{
    run::{UNTIL_GO, shell},
    support::{PATIENCE, Running, Site, elect, finish, on_backends},
};

#[tokio::test]
async fn a_command_saves_any_bytes_for_its_successor_and_a_retired_election_is_removed() -> Result<()> {
    // Use PostgreSQL, because on Raft only an administrator may remove a checkpoint.
    let site = Site::on(Backend::Postgres).await?;
    a_checkpoint_is_saved_read_and_removed(site).await
}

on_backends!(a_checkpoint_is_saved_read_and_removed: redis = Redis, s3 = S3);
async fn a_checkpoint_is_saved_read_and_removed(site: Site) -> Result<()> {
    let election = site.election("e");
    let value: Vec<u8> = (0..=u8::MAX).rev().cycle().take(election::MAX_CHECKPOINT_BYTES).collect();
    fs::write(site.path("value"), &value)?;
    let script = r#"unset ELECT_URL; "$ELECT" checkpoint && "$ELECT" checkpoint --save - < value &&
        { cat value; echo; } | "$ELECT" checkpoint --save -"#;
    let first = finish(&shell(&site, &[], script)).await?;
    assert!(first.code == Some(125) && first.stdout.is_empty(), "{first:?}");
    assert!(first.stderr.contains("the checkpoint is unchanged"), "{first:?}");

    let script = format!(
        r#""$ELECT" checkpoint | cmp value && "$ELECT" checkpoint --save -7; echo token $ELECT_TOKEN; {UNTIL_GO}"#
    );
    let second = Running::start(&shell(&site, &[], &script))?;
    let token = second.prints("token").await?.replace("token ", "");
    let read = finish(&site.elect(&["checkpoint", "--json", &election])).await?;
    let expected = json!({ "value": "-7", "token": token, "may_be_stale": false });
    assert_eq!(serde_json::from_str::<Value>(&read.stdout)?, expected, "{read:?}");

    let remove = site.elect(&["checkpoint", "--remove", &election]);
    assert_eq!(finish(&remove).await?.code, Some(1));
    site.go()?;
    second.ended().await?;
    let read = site.elect(&["checkpoint", &election]);
    assert_eq!(finish(&read).await?.stdout, "-7");
    assert_eq!(finish(&remove).await?.code, Some(0));
    assert_eq!(finish(&read).await?.stdout, "");
    Ok(())
}

#[tokio::test]
async fn only_a_running_command_can_save() -> Result<()> {
    let site = Site::any().await?;
    let election = site.election("e");
    let run = Running::start(&shell(&site, &[], &format!("echo $ELECT_CHECKPOINT_SOCKET; {UNTIL_GO}")))?;
    let address = run.prints("elect-").await?;
    let with = |address: &str, arguments: &[&str]| {
        let mut command = elect(&["checkpoint"]);
        command.args(arguments).env("ELECT_CHECKPOINT_SOCKET", address);
        command
    };
    // Any user can list the socket's name, so a request without the right secret must be ignored.
    let (name, secrets) = address.split_once(':').context("no secret")?;
    let (secret, _) = secrets.split_once(':').context("no second secret")?;
    let stranger = UnixDatagram::unbound()?;
    for guess in ["", &"0".repeat(secret.len())] {
        let request = format!(r#"{guess}{{"Save":[120]}}"#);
        stranger.send_to_addr(request.as_bytes(), &SocketAddr::from_abstract_name(name)?)?;
    }
    let loaded = finish(&with(&address, &[])).await?;
    assert_eq!((loaded.code, &*loaded.stdout), (Some(0), ""), "{loaded:?}");

    site.go()?;
    run.ended().await?;
    for (command, says) in [
        (with(&address, &["--save", "x"]), "has ended"),
        (site.elect(&["checkpoint", "--save", "x"]), "inside the COMMAND"),
        (site.elect(&["checkpoint", "--save", "x", &election]), "only the leader saves"),
    ] {
        finish(&command).await?.assert_logs(125, says);
    }

    // Now that `elect run` has exited, any user can bind the socket's name and read the secret in a request.
    // The client must still reject that user's reply.
    let impostor = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
    impostor.set_read_timeout(Some(PATIENCE))?;
    for prefix in ["", secret] {
        let save = Running::start(&with(&address, &["--save", "x"]))?;
        let (_, client) = impostor.recv_from(&mut [0; 128])?;
        impostor.send_to_addr(format!(r#"{prefix}"Saved""#).as_bytes(), &client)?;
        save.ended().await?.assert_logs(125, "the reply is not from");
    }
    Ok(())
}
