//! A real MinIO server with one bucket.

use std::{fs, slice, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use reqwest::{Client, StatusCode};
use serde_json::json;
use tokio::process::Command;

use crate::{
    READY_WITHIN, need,
    net::Host,
    probed_servers::{Probe, ProbedServers},
    server::{Launch, Servers},
    service::slowed,
    store::{Cells, StoreService, decode, encode},
    tls::Certificates,
    until,
};

/// The bucket. It also accepts unsigned requests.
pub const BUCKET: &str = "elections";
/// The id of the server's access key.
pub const ACCESS_KEY: &str = "testkit";
/// Its secret.
pub const SECRET: &str = "testkit-secret";

/// A MinIO server, and sessions on it. A root is a prefix.
pub type MinioService = StoreService<Minio>;

/// A running server, ended when dropped. Kill, pause and restart it as number 0 of [`ProbedServers`].
#[derive(Debug, derive_more::Deref)]
pub struct Minio {
    #[deref]
    servers: ProbedServers,
    client: Client,
}

impl Minio {
    /// Starts the server on loopback, and creates the bucket.
    ///
    /// # Errors
    /// When it is not installed, ends by itself or is not ready in time.
    pub async fn start() -> Result<Self> {
        Self::start_on(Host::loopback()).await
    }

    /// The same on that host.
    pub(crate) async fn start_on(host: Arc<Host>) -> Result<Self> {
        need::require(need::Tool::Minio)?;
        let mut servers = ProbedServers::new(Servers::new("minio-", slice::from_ref(&host), 9000)?);
        let (folder, address) = (servers.folder().display().to_string(), servers.address(0));
        let env =
            [("ROOT_USER", ACCESS_KEY), ("ROOT_PASSWORD", SECRET), ("BROWSER", "off"), ("UPDATE", "off")];
        let launch = Launch {
            name: "minio".into(),
            program: need::minio().context("MinIO is not installed")?,
            args: vec![
                "server".into(),
                format!("--address={address}"),
                format!("--certs-dir={folder}/certs"),
                format!("{folder}/data"),
            ],
            env: env.map(|(name, value)| (format!("MINIO_{name}"), value.to_owned())).into(),
            log: servers.folder().join("log"),
            host,
        };
        let request = "GET /minio/health/cluster HTTP/1.0\r\nHost: minio\r\n\r\n";
        servers.start(launch, Probe { address, request, ready: "200 OK" })?;
        servers.wait_ready().await?;

        let objects = [format!("arn:aws:s3:::{BUCKET}"), format!("arn:aws:s3:::{BUCKET}/*")];
        let allow = json!({ "Effect": "Allow", "Principal": "*", "Action": "s3:*", "Resource": objects });
        let policy = json!({ "Version": "2012-10-17", "Statement": [allow] }).to_string();
        curl(&["-XPUT", &format!("http://{address}/{BUCKET}"), "--data", ""]).await?;
        curl(&["-XPUT", &format!("http://{address}/{BUCKET}?policy="), "--data", &policy]).await?;
        // Tests share the server, and a pooled connection would end with the runtime that opened it.
        let client =
            Client::builder().no_proxy().pool_max_idle_per_host(0).timeout(slowed(Duration::from_secs(3)));
        Ok(Self { servers, client: client.build()? })
    }

    /// Restarts the server with HTTPS only. Its [`Cells`] are then out of the administrator's reach.
    ///
    /// # Errors
    /// When it is not ready in time.
    pub async fn restart_with_tls(&self, certificates: &Certificates) -> Result<()> {
        fs::copy(certificates.server_certificate(), self.folder().join("certs/public.crt"))?;
        fs::copy(certificates.server_key(), self.folder().join("certs/private.key"))?;
        self.restart_unready(0)?;
        let url = format!("https://{}/{BUCKET}", self.authority());
        until("MinIO to serve HTTPS", READY_WITHIN, || async { Ok(curl(&["--insecure", &url]).await.ok()) })
            .await
    }

    /// Limits the bucket to this many bytes, or removes the limit if `bytes` is 0.
    ///
    /// # Errors
    /// When the server refuses.
    pub async fn set_quota(&self, bytes: u64) -> Result<()> {
        let quota = json!({ "quota": bytes, "size": bytes, "quotatype": "hard" }).to_string();
        // The admin API accepts no unsigned payload.
        let sum = Command::new("sh").args(["-c", r#"printf %s "$0" | sha256sum"#, &quota]).output().await?;
        let sum = String::from_utf8(sum.stdout)?;
        let url = format!("http://{}/minio/admin/v3/set-bucket-quota?bucket={BUCKET}", self.authority());
        curl_with_payload(sum.trim_end_matches(['-', ' ', '\n']), &["-XPUT", &url, "--data", &quota]).await
    }

    /// Returns the keys of a root's cells, up to a thousand.
    ///
    /// # Errors
    /// If the server does not answer.
    pub async fn keys(&self, root: &str) -> Result<Vec<String>> {
        let url = format!("http://{}/{BUCKET}?list-type=2&prefix={root}/election/", self.authority());
        let listing = self.client.get(url).send().await?.error_for_status()?.text().await?;
        let start = format!("<Key>{root}/election/");
        Ok(listing.split(&start).skip(1).filter_map(|rest| Some(rest.split_once('<')?.0.into())).collect())
    }

    /// Writes a cell unconditionally.
    ///
    /// # Errors
    /// If the server does not answer.
    pub async fn put(&self, root: &str, key: &str, value: Vec<u8>) -> Result<()> {
        self.client.put(self.object(root, key)).body(value).send().await?.error_for_status()?;
        Ok(())
    }

    fn object(&self, root: &str, key: &str) -> String {
        format!("http://{}/{BUCKET}/{root}/election/{key}", self.authority())
    }
}

/// Sends a signed request.
async fn curl(arguments: &[&str]) -> Result<()> {
    curl_with_payload("UNSIGNED-PAYLOAD", arguments).await
}

async fn curl_with_payload(sha256: &str, arguments: &[&str]) -> Result<()> {
    let mut command = Command::new("curl");
    command.args(["-fsS", "--noproxy", "*", "--retry", "3", "--max-time", "20"]);
    command.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "-H", &format!("x-amz-content-sha256: {sha256}")]);
    command.arg("--user").arg(format!("{ACCESS_KEY}:{SECRET}")).args(arguments);
    let output = command.output().await.context("cannot run curl")?;
    ensure!(output.status.success(), "SET-UP: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[async_trait]
impl Cells for Minio {
    fn url(&self, authority: &str, root: &str, ttl: Duration) -> String {
        let ttl = ttl.as_millis();
        format!(
            "s3://{ACCESS_KEY}:{SECRET}@{BUCKET}/{root}?endpoint=http://{authority}&region=us-east-1&ttl={ttl}ms"
        )
    }

    async fn get(&self, root: &str, key: &str) -> Result<Option<(String, Vec<u8>)>> {
        let answer = self.client.get(self.object(root, key)).send().await?;
        if answer.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let answer = answer.error_for_status()?;
        let version = answer.headers().get("etag").context("no ETag")?.to_str()?.to_owned();
        Ok(Some((version, answer.bytes().await?.to_vec())))
    }

    async fn swap(&self, root: &str, key: &str, version: &str, value: Vec<u8>) -> Result<bool> {
        let answer =
            self.client.put(self.object(root, key)).header("if-match", version).body(value).send().await?;
        if answer.status() == StatusCode::PRECONDITION_FAILED {
            return Ok(false);
        }
        answer.error_for_status()?;
        Ok(true)
    }

    async fn delete(&self, root: &str, key: &str) -> Result<()> {
        self.client.delete(self.object(root, key)).send().await?.error_for_status()?;
        Ok(())
    }

    /// MinIO lets a renewal succeed on a deleted cell, so this marks it as ended, and gives its owner time to delete it.
    async fn end_session(&self, root: &str, key: &str) -> Result<()> {
        while let Some((version, cell)) = self.get(root, key).await? {
            let (mut line, _) = decode(&cell)?;
            line["ended"] = true.into();
            if self.swap(root, key, &version, encode(line, &[])).await? {
                break;
            }
        }
        let ttl = key.rsplit('-').next().unwrap_or_default().parse().map(Duration::from_millis)?;
        let is_gone = || async { Ok(self.get(root, key).await?.is_none().then_some(())) };
        // A live owner has tried to renew by then.
        let _ = until("the owner to delete its session", ttl / 2, is_gone).await;
        self.delete(root, key).await
    }
}
