//! Addresses, and the servers and settings that `connect` refuses.

use anyhow::Result;
use election_core::ErrorKind::InvalidConfig;
use testkit::minio::BUCKET;
use testkit::minio::Minio;
use testkit::ports::Port;
use testkit::redis::{Redis, RedisOptions};
use testkit::store::Cells;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};

use crate::support::{
    LONG_TTL, PATIENCE, ROOT, connect, lead, lead_once, on_redis_and_valkey, refused, short_ttl, start_redis,
    start_replica, url_of,
};

on_redis_and_valkey!(a_unix_socket_is_an_address);
async fn a_unix_socket_is_an_address(options: RedisOptions) -> Result<()> {
    let (server, _) = start_redis(options, LONG_TTL).await?;
    let socket = server.socket().display().to_string().replace('/', "%2F");
    lead_once(&server.url(&socket, ROOT, LONG_TTL)).await
}

on_redis_and_valkey!(the_path_selects_the_database);
async fn the_path_selects_the_database(options: RedisOptions) -> Result<()> {
    let server = Redis::start(options).await?;
    let url = url_of(&server, short_ttl());
    lead_once(&url.replace('?', "/2?")).await?;
    assert!(server.info("db2").await?.starts_with("keys=1,"));
    assert_eq!(server.ask::<u32>("DBSIZE").await?, 0);
    refused(&url.replace('?', "/99?"), InvalidConfig, "the database is 99").await.map(drop)
}

on_redis_and_valkey!(cluster_sentinel_and_a_hidden_info_are_refused);
async fn cluster_sentinel_and_a_hidden_info_are_refused(options: RedisOptions) -> Result<()> {
    let bus = Port::lease()?;
    let cluster = format!("--cluster-enabled yes --cluster-port {}", bus.number());
    for (flags, says) in [
        (cluster.as_str(), "cluster mode"),
        ("--sentinel", "sentinel mode"),
        ("--rename-command INFO hidden", "INFO"),
    ] {
        let server = Redis::start(options.clone().flags(&flags.split(' ').collect::<Vec<_>>())).await?;
        refused(&url_of(&server, LONG_TTL), InvalidConfig, says).await?;
    }
    Ok(())
}

on_redis_and_valkey!(a_replica_and_its_primary_are_refused);
async fn a_replica_and_its_primary_are_refused(options: RedisOptions) -> Result<()> {
    let primary = Redis::start(options.clone()).await?;
    let replica = start_replica(options, &primary, &primary.authority()).await?;
    refused(&url_of(&replica, LONG_TTL), InvalidConfig, "is a replica").await?;
    refused(&url_of(&primary, LONG_TTL), InvalidConfig, "replicas=yes").await?;
    let url = format!("redis://{}?replicas=yes&ttl=11s", primary.authority());
    let error = url.parse::<election_store::redis::Config>().unwrap_err();
    assert!(error.to_string().contains("raise `max_ttl` to 16s"), "{error}");
    Ok(())
}

on_redis_and_valkey!(a_root_of_another_type_or_max_ttl_is_refused);
async fn a_root_of_another_type_or_max_ttl_is_refused(options: RedisOptions) -> Result<()> {
    let (server, url) = start_redis(options, LONG_TTL).await?;
    server.run("SET taken value").await?;
    refused(&format!("{url}&root=taken"), InvalidConfig, "not a hash").await?;
    let error = lead_once(&url_of(&server, short_ttl())).await.unwrap_err();
    assert!(format!("{error:#}").contains("in use with 600s"), "{error:#}");
    // Apply the fix that the error message recommends.
    server.run("HDEL election meta").await?;
    lead_once(&url_of(&server, short_ttl())).await
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_missing_bucket_is_refused() -> Result<()> {
    let server = Minio::start().await?;
    refused(&url_of(&server, LONG_TTL).replace(BUCKET, "missing"), InvalidConfig, "NoSuchBucket")
        .await
        .map(drop)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_bucket_that_disappears_after_connect_is_retried() -> Result<()> {
    let server = Minio::start().await?;
    let process = connect(&url_of(&server, short_ttl())).await?;
    let leader = lead(&process).await?;
    let (bucket, moved) = (server.folder().join("data").join(BUCKET), server.folder().join("moved"));
    std::fs::rename(&bucket, &moved)?;
    testkit::within("the loss", PATIENCE, leader.ended()).await?;
    let error =
        lead(&process).await.expect_err("the bucket is missing").downcast::<election_core::Error>()?;
    assert!(error.is_retryable() && error.to_string().contains("NoSuchBucket"), "{error}");
    std::fs::rename(&moved, &bucket)?;
    lead(&process).await.map(drop)
}

on_redis_and_valkey!(a_backup_is_not_taken_for_a_replica);
async fn a_backup_is_not_taken_for_a_replica(options: RedisOptions) -> Result<()> {
    let server = Redis::start(options).await?;
    // Request a snapshot, as `redis-cli --rdb` does.
    let mut backup = TcpStream::connect(server.authority()).await?;
    backup.write_all(b"SYNC\r\n").await?;
    backup.read_u8().await?;
    assert_eq!(server.info("connected_slaves").await?, "1");
    lead_once(&url_of(&server, short_ttl())).await
}

/// Starts a proxy that replaces `from` with `to` in both directions, and returns a URL that reaches `server`
/// through the proxy.
async fn rewriting(server: &impl Cells, from: &'static str, to: &'static str) -> Result<String> {
    let (proxy, upstream) = (TcpListener::bind("127.0.0.1:0").await?, server.authority());
    let url = server.url(&proxy.local_addr()?.to_string(), ROOT, LONG_TTL);
    let forward = move |mut reader: OwnedReadHalf, mut writer: OwnedWriteHalf| async move {
        let mut buffer = vec![0; 65_536];
        while let Ok(length @ 1..) = reader.read(&mut buffer).await {
            let text = String::from_utf8_lossy(&buffer[..length]).replace(from, to);
            let _ = writer.write_all(text.as_bytes()).await;
        }
    };
    tokio::spawn(async move {
        while let Ok((client, _)) = proxy.accept().await {
            let Ok(server) = TcpStream::connect(&upstream).await else { break };
            let (client, server) = (client.into_split(), server.into_split());
            tokio::spawn(forward(client.0, server.1));
            tokio::spawn(forward(server.0, client.1));
        }
    });
    Ok(url)
}

on_redis_and_valkey!(a_rejected_script_is_retried_only_if_the_cause_is_transient);
async fn a_rejected_script_is_retried_only_if_the_cause_is_transient(options: RedisOptions) -> Result<()> {
    let server = Redis::start(options).await?;
    // Redis forbids SAVE in scripts, as other servers forbid INFO. The padding preserves the script's length.
    let url = rewriting(&server, "'INFO', 'server'", "'SAVE'          ").await?;
    refused(&url, InvalidConfig, "not allowed from script").await?;
    server.run("CONFIG SET min-replicas-to-write 1").await?;
    let config: election_store::redis::Config = url_of(&server, LONG_TTL).parse()?;
    assert!(election_store::check(config).await.unwrap_err().is_retryable());
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_store_that_rejects_its_own_etags_is_refused() -> Result<()> {
    let server = Minio::start().await?;
    // The request's `If-Match` is signed, so the proxy changes the ETag in the response instead.
    let url = rewriting(&server, "ETag: \"", "ETag: \"x").await?;
    refused(&url, InvalidConfig, "If-Match").await.map(drop)
}
