//! Tests of the behaviour that all commands share: the URL, errors and exit codes.

use std::{fs, process::Command};

use anyhow::Result;
use serde_json::Value;
use testkit::WorkDir;

use crate::support::{ELECT, elect, finish};

#[tokio::test]
async fn a_missing_url_is_explained() -> Result<()> {
    finish(&elect(&["observe", "billing"])).await?.assert_logs(125, "pass `--url` or set `ELECT_URL`");
    Ok(())
}

#[tokio::test]
async fn the_memory_backend_is_refused() -> Result<()> {
    let commands: [&[&str]; 3] =
        [&["run", "billing", "--", "echo", "ran"], &["observe", "billing"], &["status"]];
    for arguments in commands {
        let ended = finish(elect(arguments).env("ELECT_URL", "memory://")).await?;
        assert_eq!((ended.code, ended.stdout.as_str()), (Some(125), ""));
        assert!(ended.stderr.contains("every elect process would lead"), "{ended:?}");
    }
    Ok(())
}

#[tokio::test]
async fn an_error_is_json_on_request() -> Result<()> {
    let ended = finish(&elect(&["observe", "--json", "--url", "consul://host", "billing"])).await?;
    let error: Value = serde_json::from_str(&ended.stderr)?;
    assert_eq!((ended.code, ended.stdout.as_str(), error["level"].as_str()), (Some(125), "", Some("ERROR")));
    assert!(error["message"].to_string().contains("unknown scheme"), "{error}");
    Ok(())
}

#[tokio::test]
async fn no_output_shows_a_password() -> Result<()> {
    let url = "postgres://app:hunter2@127.0.0.1:1/app?ttl=soon";
    let long = format!("{url}&application_name={}", "a".repeat(200));
    let mistakes: [&[&str]; 6] = [
        &["--help"],
        &["observe", "billing"],
        &["observe", url],
        &["observe", &long],
        &["observe", "billing", url],
        &[url],
    ];
    for arguments in mistakes {
        let ended = finish(elect(arguments).env("ELECT_URL", url)).await?;
        assert_eq!(ended.code, Some(if arguments == ["--help"] { 0 } else { 125 }), "{ended:?}");
        assert!(!format!("{ended:?}").contains("hunter2"), "{ended:?}");
    }
    Ok(())
}

#[tokio::test]
async fn the_man_pages_and_the_completions_know_the_commands() -> Result<()> {
    let folder = WorkDir::new("man-")?;
    let written =
        finish(elect(&["man", "man1"]).current_dir(folder.path()).env("ELECT_URL", "zk://a:hunter2@b"))
            .await?;
    written.assert_code(0);
    let page = |name: &str| fs::read_to_string(folder.path().join("man1").join(name));
    assert!(page("elect.1")?.contains("Exit codes") && page("elect-serve.1")?.contains("/readyz"));
    assert!(!page("elect.1")?.contains("hunter2"));

    let script = r#"source <("$0" completions bash); COMP_WORDS=(elect serve --camp) COMP_CWORD=2
        _elect elect --camp serve; echo "${COMPREPLY[@]}""#;
    let completed = finish(Command::new("bash").args(["-c", script, ELECT])).await?;
    assert_eq!(completed.stdout, "--campaign\n", "{completed:?}");
    Ok(())
}
