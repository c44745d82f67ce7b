//! Tests of `elect` on macOS and Windows. On Linux, the tests in `elect/` cover the same commands.
#![cfg(not(target_os = "linux"))]

use tokio::process::Command;

fn elect(arguments: &[&str]) -> Command {
    let mut elect = Command::new(env!("CARGO_BIN_EXE_elect"));
    elect.args(arguments).kill_on_drop(true);
    elect
}

#[tokio::test]
async fn what_supervises_says_that_it_needs_linux() -> anyhow::Result<()> {
    for line in [
        "run billing --wait 1s -- work --hard",
        "cron report @hourly -- work",
        "check",
        "revoke session",
        "checkpoint --save 1",
        "serve billing --campaign --health-cmd true",
    ] {
        let output = elect(&line.split(' ').collect::<Vec<_>>()).output().await?;
        let message = String::from_utf8(output.stderr)?;
        assert!(output.status.code() == Some(125) && message.contains("needs Linux"), "{line}: {message}");
    }
    Ok(())
}

#[cfg(feature = "raft")]
#[tokio::test]
async fn status_names_a_sidecar_that_leads() -> anyhow::Result<()> {
    let data = tempfile::tempdir()?;
    let url = format!("raft://{}", std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?);
    let member = format!("{url}?node=1&data={}", data.path().display());
    let mut sidecar = elect(&["serve", "billing", "--campaign", "--listen", "127.0.0.1:0", "--url", &member]);
    let _sidecar = sidecar.spawn()?;
    let led = async {
        loop {
            let output = elect(&["status", "billing", "--url", &url]).output().await?;
            if output.status.success() {
                return anyhow::Ok(String::from_utf8(output.stdout)?);
            }
        }
    };
    let status = tokio::time::timeout(std::time::Duration::from_secs(120), led).await??;
    assert!(status.contains(&whoami::hostname()?), "{status}");
    Ok(())
}
