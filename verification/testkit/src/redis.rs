//! A real Redis or Valkey server.

use std::{
    fs,
    os::unix::fs::symlink,
    path::PathBuf,
    slice,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result};
use async_trait::async_trait;
use redis::{AsyncConnectionConfig, Client, Cmd, FromRedisValue, InfoDict, Script, cmd};
use serde_json::json;

use crate::{
    need,
    net::Host,
    probed_servers::{Probe, ProbedServers},
    server::{Launch, Servers},
    service::slowed,
    store::{Cells, StoreService, encode},
    within,
};

/// A Redis or Valkey server, and sessions on it. A root is a hash, and its `max_ttl` is the TTL.
pub type RedisService = StoreService<Redis>;

/// How a [`Redis`] is started.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct RedisOptions {
    host: Option<Arc<Host>>,
    is_valkey: bool,
    flags: Vec<String>,
}

impl RedisOptions {
    /// The distribution's Redis on loopback, without persistence.
    pub fn new() -> Self {
        Self::default()
    }

    /// Valkey instead.
    pub fn valkey(self) -> Self {
        Self { is_valkey: true, ..self }
    }

    /// On that host.
    pub fn on(self, host: Arc<Host>) -> Self {
        Self { host: Some(host), ..self }
    }

    /// Its data survive a kill.
    pub fn persistent(self) -> Self {
        self.flags(&["--appendonly", "yes", "--appendfsync", "no"])
    }

    /// More arguments for the server.
    pub fn flags(mut self, flags: &[&str]) -> Self {
        self.flags.extend(flags.iter().map(ToString::to_string));
        self
    }
}

/// A running server, ended when dropped. Kill, pause and restart it as number 0 of [`ProbedServers`].
#[derive(Debug, derive_more::Deref)]
pub struct Redis {
    servers: ProbedServers,
}

impl Redis {
    /// Starts the server, and waits until it serves.
    ///
    /// # Errors
    /// When it is not installed, ends by itself or is not ready in time.
    pub async fn start(options: RedisOptions) -> Result<Self> {
        need::require(if options.is_valkey { need::Tool::Valkey } else { need::Tool::Redis })?;
        let host = options.host.unwrap_or_else(Host::loopback);
        let mut servers = ProbedServers::new(Servers::new("redis-", slice::from_ref(&host), 6379)?);
        let (name, installed) =
            if options.is_valkey { ("valkey", need::valkey()) } else { ("redis", need::redis()) };
        let (folder, address) = (servers.folder().to_owned(), servers.address(0));
        // The program's name decides whether it is a server.
        let program = folder.join(format!("{name}-server"));
        symlink(installed.with_context(|| format!("{name} is not installed"))?, &program)?;
        let settings = format!(
            "bind {}\nport {}\ndir {folder:?}\nunixsocket socket\nprotected-mode no\nsave \"\"\n",
            address.ip(),
            address.port()
        );
        let file = folder.join("redis.conf");
        fs::write(&file, settings)?;
        let args = [vec![file.display().to_string()], options.flags].concat();
        let launch =
            Launch { name: name.into(), program, args, env: Vec::new(), log: folder.join("log"), host };
        // The malformed request makes it close the connection, in any mode.
        servers.start(launch, Probe { address, request: "PING\r\n*x\r\n", ready: "+PONG" })?;
        servers.wait_ready().await?;
        Ok(Self { servers })
    }

    /// Its Unix socket.
    pub fn socket(&self) -> PathBuf {
        self.folder().join("socket")
    }

    /// Sends a command, whose arguments are separated by spaces, on a new connection.
    ///
    /// # Errors
    /// When the server refuses it, or does not answer. So do the other requests.
    pub async fn ask<T: FromRedisValue>(&self, command: &str) -> Result<T> {
        self.send(Cmd::new().arg(command.split_whitespace().collect::<Vec<_>>())).await
    }

    /// Like [`ask`](Self::ask), without the answer.
    pub async fn run(&self, command: &str) -> Result<()> {
        self.ask(command).await
    }

    /// A field of `INFO`.
    pub async fn info(&self, field: &str) -> Result<String> {
        self.ask::<InfoDict>("INFO all").await?.get(field).with_context(|| format!("INFO has no {field}"))
    }

    /// Opens a root that has never been used, so that its first leader need not wait for `max_ttl`.
    pub async fn open(&self, root: &str, max_ttl: Duration) -> Result<()> {
        let name = format!("{:016x}", rand::random::<u64>());
        let identity =
            [self.info("run_id").await?, self.info("master_replid").await?, root.into(), name.clone()]
                .concat();
        let generation = sha1(&identity)[..16].to_owned() + ".0";
        let (now, max_ttl) =
            (u64::try_from(UNIX_EPOCH.elapsed()?.as_micros())?, u64::try_from(max_ttl.as_millis())?);
        let meta = json!({
            "format": 1,
            "generation": generation,
            "max_ttl_ms": max_ttl,
            "waited_ms": max_ttl,
            "waited_until": now,
            "timers": {},
        });
        self.send(cmd("HSET").arg((root, "@name", name, "#meta", "0", "meta")).arg(encode(meta, &[]))).await
    }

    async fn send<T: FromRedisValue>(&self, command: &Cmd) -> Result<T> {
        let client = Client::open(format!("unix://{}", self.socket().display()))?;
        let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let answer = async {
            let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;
            command.query_async::<T>(&mut connection).await
        };
        Ok(within("an answer of Redis", slowed(Duration::from_secs(3)), answer).await??)
    }

    async fn hint(&self, root: &str, message: &str) -> Result<()> {
        let name: Option<String> = self.ask(&format!("HGET {root} @name")).await?;
        self.publish(root, &name.unwrap_or_default(), message).await
    }

    /// Publishes a hint that is signed with `secret`.
    pub async fn publish(&self, root: &str, secret: &str, message: &str) -> Result<()> {
        for channel in self.ask::<Vec<String>>(&format!("PUBSUB CHANNELS {root}:*")).await? {
            let signature = sha1(&[secret, &channel[root.len() + 1..], &sha1(message)].concat());
            self.send::<()>(cmd("PUBLISH").arg(channel).arg(format!("{signature} {message}"))).await?;
        }
        Ok(())
    }
}

fn sha1(text: &str) -> String {
    Script::new(text).get_hash().into()
}

#[async_trait]
impl Cells for Redis {
    fn url(&self, authority: &str, root: &str, ttl: Duration) -> String {
        let ttl = ttl.as_millis();
        format!("redis://{authority}?root={root}&ttl={ttl}ms&max_ttl={ttl}ms&accept_data_loss=yes")
    }

    async fn get(&self, root: &str, key: &str) -> Result<Option<(String, Vec<u8>)>> {
        let (version, value): (Option<String>, Option<Vec<u8>>) =
            self.ask(&format!("HMGET {root} #{key} {key}")).await?;
        Ok(version.zip(value))
    }

    async fn swap(&self, root: &str, key: &str, version: &str, value: Vec<u8>) -> Result<bool> {
        let script = "if redis.call('HGET', KEYS[1], '#' .. ARGV[1]) ~= ARGV[2] then return 0 end \
                      redis.call('HSET', KEYS[1], '#' .. ARGV[1], ARGV[3], ARGV[1], ARGV[4]) return 1";
        let next = format!("{:016x}", rand::random::<u64>());
        let is_swapped: bool =
            self.send(cmd("EVAL").arg((script, 1, root, key, version, &next)).arg(value)).await?;
        if is_swapped {
            self.hint(root, &format!("{key} {next}")).await?;
        }
        Ok(is_swapped)
    }

    async fn delete(&self, root: &str, key: &str) -> Result<()> {
        self.run(&format!("HDEL {root} #{key} {key}")).await?;
        self.hint(root, key).await
    }

    async fn prepare(&self, root: &str, ttl: Duration) -> Result<()> {
        self.open(root, ttl).await
    }

    async fn flush(&self) -> Result<()> {
        self.run("FLUSHALL").await
    }

    async fn subscribers(&self) -> Result<usize> {
        Ok(self.ask::<String>("CLIENT LIST TYPE pubsub").await?.lines().count())
    }
}
