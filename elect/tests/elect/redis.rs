//! Tests of `elect` on a Redis server that can lose its data.

use std::time::Duration;

use anyhow::Result;
use testkit::redis::{Redis, RedisOptions};

use crate::support::{ELECT, Running, elect, finish};

/// The command survives SIGTERM, so it must still be killed. The `sleep` that its trap starts must not
/// receive SIGTERM.
#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_new_generation_gives_the_command_its_grace_time_but_a_deleted_record_does_not() -> Result<()> {
    let script = "trap 'sleep 0.2 && echo flushed' TERM; echo started; while :; do sleep 9 & wait; done";
    for (event, has_grace) in [("restart", true), ("FLUSHALL", true), ("HDEL election election.e", false)] {
        let server = Redis::start(RedisOptions::new()).await?;
        server.open("election", Duration::from_secs(15)).await?;
        let url = format!("redis://{}", server.authority());
        let run =
            Running::started(elect(&["run", "e", "--", "sh", "-c", script]).env("ELECT_URL", url)).await?;
        if event == "restart" { server.restart(0).await } else { server.run(event).await }?;
        let ended = run.ended().await?;
        assert_eq!(
            (ended.code, ended.stdout.contains("flushed")),
            (Some(75), has_grace),
            "{event}: {ended:?}"
        );
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_command_gets_no_checkpoint_from_a_stock_redis_but_an_operator_does() -> Result<()> {
    let server = Redis::start(RedisOptions::new()).await?;
    server.open("election", Duration::from_secs(15)).await?;
    let url = format!("redis://{}", server.authority());
    let run = async |url: &str, arguments: &[&str]| finish(elect(arguments).env("ELECT_URL", url)).await;
    let (load, save) =
        (["run", "e", "--", ELECT, "checkpoint"], ["run", "e", "--", ELECT, "checkpoint", "--save=7"]);
    run(&url, &load).await?.assert_logs(125, "accept_data_loss=yes");
    run(&url, &save).await?.assert_logs(125, "accept_data_loss=yes");
    assert_eq!(run(&format!("{url}?accept_data_loss=yes"), &save).await?.code, Some(0));
    assert_eq!(run(&url, &["checkpoint", "e"]).await?.stdout, "7");
    Ok(())
}
