//! `HTTPS_PROXY`, `NO_PROXY` and `proxy-url`, compared with `kubectl`.

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};
use testkit::kubernetes::{Access, Kubernetes};
use testkit::need;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::support::{child, failure, list_if_child, namespace, ttl};

/// An address of this machine that does not count as loopback.
const HERE: &str = "0.0.0.0";
/// A host name that can be reached only through the proxy.
const FAR: &str = "api.cluster.invalid";

const HTTP: (&str, &str) = ("HTTPS_PROXY", "http://me:a-secret%40@PROXY");

/// Each case is the server's host and the proxy settings. In the settings, `PROXY` stands for the proxy's
/// address and `PORT` for the server's port.
const CASES: &[(&str, &[(&str, &str)])] = &[
    (FAR, &[HTTP]),
    (FAR, &[("https_proxy", "me:a-secret@@PROXY")]),
    (FAR, &[("HTTPS_PROXY", "socks5://me:a-secret%40@PROXY")]),
    (FAR, &[("HTTPS_PROXY", "http://me:a-secret-of-old@PROXY")]),
    (FAR, &[HTTP, ("NO_PROXY", "other, Cluster.invalid")]),
    (FAR, &[HTTP, ("NO_PROXY", "*.cluster.invalid:PORT")]),
    (FAR, &[HTTP, ("NO_PROXY", ".api.cluster.invalid,luster.invalid,cluster.invalid:1,127.0.0.1,")]),
    (FAR, &[("proxy-url", "http://me:a-secret%40@PROXY"), ("NO_PROXY", "*")]),
    (HERE, &[HTTP, ("no_proxy", "[ocalhost,0.0.0.0/8")]),
    (HERE, &[HTTP, ("NO_PROXY", "0.0.0.0:PORT")]),
    (HERE, &[HTTP, ("NO_PROXY", "10.0.0.0/8,.0"), ("no_proxy", "*")]),
    (HERE, &[("HTTPS_PROXY", "http://me:a-secret^ @PROXY"), ("NO_PROXY", "*")]),
    (HERE, &[("HTTP_PROXY", "http://PROXY"), ("ALL_PROXY", "http://PROXY")]),
    ("127.0.0.1", &[HTTP]),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn proxies_are_chosen_as_kubectl_does() -> Result<()> {
    if let Some(listed) = list_if_child().await {
        return listed;
    }
    let admin = namespace().await?;
    let comparisons = stream::iter(CASES).map(async |(host, settings)| {
        let mut kubectl = Command::new(need::kubernetes(need::KUBECTL).context("no kubectl")?);
        kubectl.args(["get", "--raw", "/readyz"]);
        let url = format!("kubernetes://?timeout={}ms", ttl().as_millis() / 3);
        let ours = child("proxies::proxies_are_chosen_as_kubectl_does", &url)?;
        let expected = run(kubectl, &admin, host, settings).await?;
        let found = run(ours, &admin, host, settings).await?;
        let is_same =
            found.used_proxy == expected.used_proxy && found.error.is_some() == expected.error.is_some();
        ensure!(is_same, "{host} with {settings:?}: {found:?}, but kubectl: {expected:?}");
        if let Some(error) = found.error {
            ensure!(
                !error.contains("a-secret") && error.contains("HTTPS_PROXY") == found.used_proxy,
                "{error}"
            );
        }
        Ok(())
    });
    comparisons.buffer_unordered(4).try_collect().await
}

#[derive(Debug)]
struct Outcome {
    used_proxy: bool,
    error: Option<String>,
}

async fn run(mut command: Command, admin: &Access, host: &str, settings: &[(&str, &str)]) -> Result<Outcome> {
    let server = Kubernetes::shared().await?.endpoints().remove(0);
    let (_, port) = server.rsplit_once(':').context("no port")?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let proxy = listener.local_addr()?.to_string();
    let mut kubeconfig: Value = serde_json::from_slice(&fs::read(admin.kubeconfig()?)?)?;
    let cluster = &mut kubeconfig["clusters"][0]["cluster"];
    cluster["server"] = json!(format!("https://{host}:{port}"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.to_lowercase().ends_with("_proxy")) {
        command.env_remove(name);
    }
    for (name, value) in settings {
        let value = value.replace("PROXY", &proxy).replace("PORT", port);
        match *name {
            "proxy-url" => cluster[name] = json!(value),
            _ => _ = command.env(name, value),
        }
    }
    let home = tempfile::tempdir()?;
    fs::write(home.path().join("config"), kubeconfig.to_string())?;
    command.env("HOME", home.path()).env("KUBECONFIG", home.path().join("config"));
    let used = AtomicBool::new(false);
    tokio::select! {
        error = failure(command) => Ok(Outcome { error: error?, used_proxy: used.load(Ordering::SeqCst) }),
        failed = serve(listener, &server, &used) => failed?,
    }
}

/// Runs an HTTP and SOCKS5 proxy that connects every client with the right password to `server`.
async fn serve(listener: TcpListener, server: &str, used: &AtomicBool) -> Result<!> {
    let mut connections = JoinSet::new();
    loop {
        let mut client = BufReader::new(listener.accept().await?.0);
        used.store(true, Ordering::SeqCst);
        let mut server = TcpStream::connect(server).await?;
        connections.spawn(async move {
            if client.fill_buf().await?.first() == Some(&5) {
                accept_socks(&mut client).await?;
            } else {
                accept_http(&mut client).await?;
            }
            anyhow::Ok(copy_bidirectional(&mut client, &mut server).await?)
        });
    }
}

async fn accept_http(client: &mut BufReader<TcpStream>) -> Result<()> {
    let mut head = String::new();
    while client.read_line(&mut head).await? > 2 {}
    let is_known = head.contains(&format!("Basic {}\r", BASE64_STANDARD.encode("me:a-secret@")));
    let status = if is_known { "200 OK" } else { "407 Proxy Authentication Required" };
    client.write_all(format!("HTTP/1.1 {status}\r\n\r\n").as_bytes()).await?;
    ensure!(is_known);
    Ok(())
}

/// Performs the SOCKS5 handshake (RFC 1928 and RFC 1929). The destination must be a host name.
async fn accept_socks(client: &mut BufReader<TcpStream>) -> Result<()> {
    /// Skips `skip` bytes, then reads a length-prefixed field.
    async fn field(client: &mut BufReader<TcpStream>, skip: usize) -> Result<Vec<u8>> {
        client.read_exact(&mut vec![0; skip]).await?;
        let mut field = vec![0; client.read_u8().await?.into()];
        client.read_exact(&mut field).await?;
        Ok(field)
    }
    field(client, 1).await?;
    client.write_all(&[5, 2]).await?;
    ensure!(field(client, 1).await? == b"me" && field(client, 0).await? == b"a-secret@");
    client.write_all(&[1, 0]).await?;
    field(client, 4).await?;
    client.read_u16().await?;
    Ok(client.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await?)
}
