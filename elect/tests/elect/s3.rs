//! Tests of `s3://` URLs that take their settings from the `AWS_*` environment variables.

use anyhow::Result;
use testkit::{
    minio::{ACCESS_KEY, BUCKET, Minio, SECRET},
    tls::Certificates,
};

use crate::support::{Ended, elect, finish};

type Variables<'a> = &'a [(&'a str, &'a str)];

const KEYS: Variables = &[("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET)];
const NOWHERE: &str = "http://127.0.0.1:1";

/// Runs `elect run` once with these environment variables. If a variable is set twice, the later value wins.
async fn lead(url: &str, variables: &[Variables<'_>]) -> Result<Ended> {
    let mut command = elect(&["run", "e", "--", "echo", "led"]);
    for (name, _) in std::env::vars() {
        if name.starts_with("AWS_") || name.to_lowercase().ends_with("_proxy") {
            command.env_remove(name);
        }
    }
    finish(command.env("ELECT_URL", url).envs(variables.concat())).await
}

#[track_caller]
fn assert_refused(ended: &Ended, why: &str) {
    assert!(ended.code != Some(0) && ended.stdout.is_empty() && ended.stderr.contains(why), "{ended:?}");
    assert!(!ended.stderr.contains("hunter2"), "{ended:?}");
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_aws_variables_fill_in_what_the_url_lacks() -> Result<()> {
    let server = Minio::start().await?;
    let (bare, endpoint) = (format!("s3://{BUCKET}/p"), format!("http://{}", server.authority()));
    let full = format!("s3://{ACCESS_KEY}:{SECRET}@{BUCKET}/p?endpoint={endpoint}");
    let usual: Variables = &[KEYS, &[("AWS_ENDPOINT_URL", &endpoint)]].concat();
    let (wrong_secret, wrong_token) =
        (("AWS_SECRET_ACCESS_KEY", "hunter2"), ("AWS_SESSION_TOKEN", "hunter2"));
    let accepted: [(_, Variables); 5] = [
        (&bare, &[]),
        (&bare, &[("AWS_ENDPOINT", NOWHERE), ("AWS_REGION", "eu-west-1"), ("AWS_PROFILE", "other")]),
        (&bare, &[("AWS_ENDPOINT_URL", NOWHERE), ("AWS_ENDPOINT_URL_S3", &endpoint)]),
        (&bare, &[("AWS_ENDPOINT_URL_S3", ""), ("AWS_SESSION_TOKEN", ""), ("AWS_CA_BUNDLE", "")]),
        (&full, &[("AWS_ENDPOINT_URL_S3", NOWHERE), wrong_secret, wrong_token]),
    ];
    for (url, more) in accepted {
        let ended = lead(url, &[usual, more]).await?;
        assert_eq!(ended.stdout, "led\n", "{more:?}: {ended:?}");
    }
    for wrong in [wrong_secret, wrong_token] {
        assert_refused(&lead(&bare, &[usual, &[wrong]]).await?, "check the credentials");
    }

    let certificates = Certificates::new("app")?;
    server.restart_with_tls(&certificates).await?;
    let https: Variables = &[("AWS_ENDPOINT_URL", &endpoint.replace("http:", "https:"))];
    assert_refused(&lead(&bare, &[KEYS, https]).await?, "invalid peer certificate");
    let authority = certificates.authority().display().to_string();
    let ended = lead(&bare, &[KEYS, https, &[("AWS_CA_BUNDLE", &authority)]]).await?;
    assert_eq!(ended.stdout, "led\n", "{ended:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_variable_that_cannot_be_honoured_is_refused() -> Result<()> {
    for (variable, why) in [
        (("AWS_SESSION_TOKEN", "hunter2\n"), "AWS_SESSION_TOKEN has a line break"),
        (("AWS_PROFILE", "other"), "profiles are not read"),
        (("AWS_CONTAINER_CREDENTIALS_FULL_URI", NOWHERE), "set AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
        (("AWS_WEB_IDENTITY_TOKEN_FILE", "token"), "set AWS_ROLE_ARN"),
        (("AWS_SECRET_ACCESS_KEY", "hunter2"), "Missing AccessKeyId"),
        (("AWS_ACCESS_KEY_ID", "key"), "set AWS_SECRET_ACCESS_KEY"),
        (("AWS_DEFAULT_REGION", "eu-west-1 "), "a name such as"),
        (("AWS_PROXY_URL", "http://user:hunter2@127.0.0.1:1"), "set HTTPS_PROXY"),
        (("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true"), "https://bucket.HOST"),
        (("AWS_EC2_METADATA_DISABLED", "true"), "set AWS_ACCESS_KEY_ID"),
    ] {
        let local = [("AWS_ENDPOINT_URL", NOWHERE), ("AWS_METADATA_ENDPOINT", NOWHERE)];
        assert_refused(&lead("s3://bucket", &[&local, &[variable]]).await?, why);
    }
    Ok(())
}
