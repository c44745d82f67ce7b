//! Leader election on Redis 6.2 or later, or on Valkey: one primary at one address. The addresses of Sentinel and
//! Cluster are refused.
//!
//! All cells are fields of one hash, so a flush or an eviction removes either all cells or none. Redis can
//! lose confirmed writes in a flush, an eviction, a restart or a failover. Each request detects such a loss
//! by checking the server's `run_id` and `master_replid`, and a random name stored in the hash. All
//! leaderships then end, and no candidate is elected for [`max_ttl`](Config::max_ttl). A server that is used
//! for the first time looks like a server that has lost its data, so the same wait applies.
//!
//! The following cases are **not detected**, and can result in two leaders:
//!
//! - New connections keep reaching an old primary after a failover: see [`replicas`](Config::replicas).
//! - The hash is replaced with `RESTORE` or `SWAPDB`.
//! - A proxy routes requests to two primaries.
//!
//! The application's checkpoints are refused unless the server is durable, or the URL has `accept_data_loss=yes`.
//! Durable means `appendonly yes`, `appendfsync always`, `no-appendfsync-on-rewrite no`, no `allkeys` eviction policy
//! and no replicas.
//!
//! This is the minimal ACL for the default root, `election`. A database other than 0 also needs `+select`, and
//! checkpoints need `+config|get`, which reveals whether the server is durable.
//!
//! ```text
//! ACL SETUSER app on >PASSWORD ~election resetchannels &election:* +eval +evalsha +info +hget +hmget +hexists +hkeys +hset +hdel +publish +subscribe
//! ```

mod config;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::{io, net::SocketAddr, time::Duration};

use async_trait::async_trait;
use election_core::backend::{BackendConfig, Credentials, random, should_log, url::Address};
use futures::future::{ready, select_ok};
use futures::stream::{self, BoxStream, StreamExt};
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, ErrorKind, FromRedisValue, InfoDict, PushInfo, PushKind, RedisConnectionInfo,
    RedisError, Value, cmd,
};
use sha1_smol::Sha1;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::{Cell, Change, Driver, Store, Version, error::StoreError};
pub use config::Config;

impl BackendConfig for Config {
    type Backend = Driver<Self>;
}

const SCRIPT: &str = include_str!("redis/cells.lua");
static HASH: LazyLock<String> = LazyLock::new(|| Sha1::from(SCRIPT).digest().to_string());

const COMMANDS: &str = "+eval +evalsha +info +hget +hmget +hexists +hkeys +hset +hdel +publish +subscribe";

const REPLICAS: &str = "the server has replicas, and promoting one while this primary still runs would allow two leaders. \
                        If all processes use one address that follows the primary, or the old primary stops before a \
                        promotion, add replicas=yes to the URL of every process. Each renewal then opens a connection to \
                        check that address";

const VOLATILITY: &str = "Redis is known to be durable only with `appendonly yes`, `appendfsync always`, \
                          `no-appendfsync-on-rewrite no`, no `allkeys` eviction policy and no replicas, and if this user \
                          may run `CONFIG GET` (`+config|get`). To keep its data, enable these with `CONFIG SET` and then \
                          `CONFIG REWRITE`, not by a restart";

/// Lowercase fragments of the error replies that a retry can resolve, separated by commas. The reply's code is not
/// enough: Redis 6 and compatible servers report many of these conditions as `ERR`.
const TRANSIENT: &str = "loading,busy,oom,memory,misconf,noreplicas,masterdown,clusterdown,tryagain,try again,\
                         generation,killed,limit,max number,throttl,timeout,timed out,upstream";

struct Server {
    config: Config,
    address: Address,
    credentials: Credentials<(RedisConnectionInfo, Option<TlsConnector>)>,
    /// Whether a connection has ever passed all checks. Replicas that appear afterwards cause only a warning.
    was_accepted: AtomicBool,
}

trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

impl Server {
    async fn open(self: Arc<Self>) -> Result<Redis, StoreError> {
        let (login, tls) = &*self.credentials.load().await.map_err(StoreError)?;
        let (push, pushes) = mpsc::channel(1024);
        let options = AsyncConnectionConfig::new().set_response_timeout(None).set_push_sender(move |info| {
            // Drop the notification if the channel is full. The next poll finds the change.
            let _ = push.try_send(info);
            Ok::<(), ()>(())
        });
        let connected =
            MultiplexedConnection::new_with_config(login, self.dial(tls.as_ref()).await?, options).await;
        let (mut connection, driver) = connected.map_err(|cause| self.explain(cause))?;
        let task = JoinSet::from_iter([driver]);
        self.accept(&mut connection).await?;
        let mut redis = Redis {
            server: self,
            connection,
            generation: String::new(),
            secret: String::new(),
            pushes: Some(pushes),
            must_subscribe: true.into(),
            _task: task,
        };
        (redis.generation, redis.secret) = redis.call("open", &[(unique() + &unique()).as_bytes()]).await?;
        // The name of the Pub/Sub channel is derived from `generation`, so add the database number to keep
        // the name unique. All databases share the same channels, and a copy of the hash in another database
        // would otherwise have the same `generation`.
        redis.generation += &format!(".{}", redis.server.config.db);
        if !redis.server.was_accepted.load(Ordering::SeqCst)
            && !redis.server.config.replicas
            && redis.call("replicas", &[]).await?
        {
            return Err(StoreError::invalid(REPLICAS));
        }
        redis.subscribe().await?;
        redis.server.was_accepted.store(true, Ordering::SeqCst);
        Ok(redis)
    }

    async fn dial(&self, tls: Option<&TlsConnector>) -> Result<Box<dyn Socket>, StoreError> {
        let address = &self.address;
        let unreachable = |cause| format!("cannot connect to {address}: {cause}");
        #[cfg(unix)]
        if address.host.starts_with('/') {
            return Ok(Box::new(tokio::net::UnixStream::connect(&address.host).await.map_err(unreachable)?));
        }
        let found = lookup_host((&*address.host, address.port)).await.map_err(unreachable)?;
        let socket = connect_any(found.collect()).await.map_err(unreachable)?;
        socket.set_nodelay(true)?;
        let Some(tls) = tls else { return Ok(Box::new(socket)) };
        let name = ServerName::try_from(address.host.clone()).map_err(StoreError::invalid)?;
        let handshake = timeout(self.config.session.timeout * 3 / 4, tls.connect(name, socket)).await;
        match handshake.map_err(|_| {
            format!(
                "{address} does not answer the TLS handshake: if the server does not use TLS, use redis://"
            )
        })? {
            Ok(socket) => Ok(Box::new(socket)),
            Err(cause) if cause.kind() == io::ErrorKind::InvalidData => Err(StoreError::invalid(format!(
                "the TLS handshake with {address} failed ({cause}): check that the certificate names this host, and that \
                     `ca=FILE` contains its CA"
            ))),
            Err(cause) => Err(unreachable(cause).into()),
        }
    }

    /// Rejects servers in Sentinel or Cluster mode, and selects the database.
    async fn accept(&self, connection: &mut MultiplexedConnection) -> Result<(), StoreError> {
        let info: InfoDict =
            cmd("INFO").query_async(connection).await.map_err(|cause| self.explain_command(cause))?;
        let mode: Option<String> = info.get("redis_mode").or_else(|| info.get("server_mode"));
        if let Some(mode) = mode.filter(|mode| mode != "standalone") {
            return Err(StoreError::invalid(format!(
                "the server runs in {mode} mode, which is not supported, because its failover can leave two primaries: \
                 use the address of a standalone server"
            )));
        }
        if self.config.db != 0 {
            let selected = cmd("SELECT").arg(self.config.db).exec_async(connection).await;
            selected.map_err(|cause| self.explain_command(cause))?;
        }
        Ok(())
    }

    /// Explains the failure of a command after the handshake. Compatible servers word their restrictions in many ways,
    /// so an error reply fails `connect` unless it is known to be transient.
    fn explain_command(&self, cause: RedisError) -> StoreError {
        let Some(code) = cause.code() else { return self.explain(cause) };
        let reply = format!("{code} {}", cause.detail().unwrap_or_default()).to_lowercase();
        let error = self.explain(cause);
        if !error.0.is_retryable() || TRANSIENT.split(',').any(|word| reply.contains(word)) {
            return error;
        }
        StoreError::invalid(format!(
            "the server rejected a required command ({error}): use a server that allows Lua scripts and `INFO` inside \
             them, such as Redis 6.2 or later, or Valkey"
        ))
    }

    fn explain(&self, cause: RedisError) -> StoreError {
        let Config { root, db, tls, .. } = &self.config;
        // Redis 6 wraps the errors of a script's commands, so their codes are only in the text.
        let text = format!("{} {}", cause.code().unwrap_or_default(), cause.detail().unwrap_or_default());
        let has = |words: &[&str]| words.iter().any(|word| text.contains(word));
        if cause.kind() == ErrorKind::RESP3NotSupported
            || has(&["nknown command", "nknown Redis command", "NOPROTO", "NOIDENTITY"])
        {
            // Do not quote the reply. The server echoes the arguments of an unknown command, and the
            // arguments of HELLO include the password.
            StoreError::invalid(
                "the server lacks HELLO 3, EVAL, or INFO with run_id and master_replid: use Redis 6.2 or later, or \
                 Valkey, without a proxy and with these commands enabled",
            )
        } else if has(&["WRONGPASS", "NOAUTH"]) {
            StoreError::denied(
                "the login is wrong or missing: use redis://USER:PASSWORD@HOST or redis://:PASSWORD@HOST",
            )
        } else if has(&["NOPERM", "ACL failure", "user executing the script"]) {
            let select = if *db == 0 { "" } else { " +select" };
            StoreError::denied(format!(
                "the user lacks a permission: grant `~{root} &{root}:* {COMMANDS}{select}`, omitting `&…` if the user \
                 already has access to all channels ({text})"
            ))
        } else if has(&["READONLY"]) {
            StoreError::invalid("the server is a replica: use the address of the primary")
        } else if has(&["WRONGTYPE"]) {
            StoreError::invalid(format!(
                "root is {root:?}, but that key is not a hash: choose another key with `root=NAME`"
            ))
        } else if has(&["DB index"]) {
            StoreError::invalid(format!(
                "the database is {db}, but the server has no database with that number: use a lower number"
            ))
        } else if cause.is_io_error() && !self.was_accepted.load(Ordering::SeqCst) {
            let remedy = if tls.is_some() {
                "a client certificate, set `cert` and `key`"
            } else {
                "TLS, use rediss://"
            };
            format!("{}: {cause}: if the server needs {remedy}", self.address).into()
        } else {
            format!("{}: {cause}", self.address).into()
        }
    }
}

/// A connection to Redis. Its requests fail once the server may have lost data, and a new connection is then
/// needed.
struct Redis {
    server: Arc<Server>,
    connection: MultiplexedConnection,
    generation: String,
    secret: String,
    pushes: Option<mpsc::Receiver<PushInfo>>,
    must_subscribe: AtomicBool,
    /// The task that drives the connection. Dropping it closes the socket, even if replies are outstanding.
    _task: JoinSet<()>,
}

impl Redis {
    async fn subscribe(&self) -> Result<(), StoreError> {
        let root = &self.server.config.root;
        if self.must_subscribe.swap(false, Ordering::SeqCst)
            && let Err(cause) = self.connection.clone().subscribe(format!("{root}:{}", self.generation)).await
        {
            match cause.code() {
                None => return Err(self.server.explain(cause)),
                // Redis 8 rejects `SUBSCRIBE` while its memory is full. The next poll tries again.
                Some("OOM" | "BUSY") => self.must_subscribe.store(true, Ordering::SeqCst),
                Some(_) if should_log("redis: subscribe") => {
                    tracing::warn!(%cause, "cannot subscribe to changes, so leader handovers are slower: grant `&{root}:* +publish +subscribe`");
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    async fn call<T: FromRedisValue>(&self, operation: &str, arguments: &[&[u8]]) -> Result<T, StoreError> {
        let run = |command, script: &str| {
            let mut request = cmd(command);
            request.arg(script).arg(1).arg(&self.server.config.root);
            request.arg(operation).arg(&self.generation).arg(arguments);
            async move { request.query_async::<Value>(&mut self.connection.clone()).await }
        };
        let answer = match run("EVALSHA", &HASH).await {
            Err(cause) if cause.code() == Some("NOSCRIPT") => run("EVAL", SCRIPT).await,
            answer => answer,
        };
        Ok(T::from_redis_value(answer.map_err(|cause| self.server.explain_command(cause))?)?)
    }
}

#[async_trait]
impl Store for Redis {
    async fn get(&self, key: &str) -> Result<Option<Cell>, StoreError> {
        let (version, value): (Option<String>, Option<Vec<u8>>) = self.call("get", &[key.as_bytes()]).await?;
        Ok(version.zip(value).map(|(version, value)| Cell { value, version: Version::new(version) }))
    }

    async fn swap(
        &self,
        key: &str,
        expected: Option<&Version>,
        value: Vec<u8>,
    ) -> Result<Option<Version>, StoreError> {
        let (expected, version) = (expected.map_or("", Version::as_str), unique());
        let arguments = [key.as_bytes(), expected.as_bytes(), version.as_bytes(), &value];
        Ok(self.call::<bool>("swap", &arguments).await?.then(|| Version::new(version)))
    }

    async fn list(&self) -> Result<Vec<(String, Version)>, StoreError> {
        self.subscribe().await?;
        let (fields, has_replicas): (String, bool) = self.call("list", &[]).await?;
        if has_replicas && !self.server.config.replicas && should_log(REPLICAS) {
            tracing::warn!(
                "{REPLICAS}. Without that setting, the next start of this process will be refused"
            );
        }
        let cells = fields.lines().filter_map(|cell| cell.split_once(' '));
        Ok(cells.map(|(key, version)| (key.into(), Version::new(version))).collect())
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        self.call("delete", &[key.as_bytes()]).await
    }

    fn generation(&self) -> Option<String> {
        Some(self.generation.clone())
    }

    async fn is_durable(&self) -> Result<bool, StoreError> {
        let mut connection = self.connection.clone();
        let info: InfoDict =
            cmd("INFO").query_async(&mut connection).await.map_err(|it| self.server.explain(it))?;
        let field = |name| info.get::<String>(name).unwrap_or_default();
        let evicts = field("maxmemory") != "0" && field("maxmemory_policy").starts_with("allkeys");
        if self.server.config.replicas || evicts || field("aof_enabled") != "1" {
            return Ok(false);
        }
        let settings = cmd("CONFIG").arg(&["GET", "*appendfsync*"]).query_async(&mut connection).await;
        let settings: HashMap<String, String> = match settings {
            // Hosted servers often forbid the command.
            Err(cause) if matches!(cause.code(), Some("NOPERM" | "ERR")) => return Ok(false),
            settings => settings.map_err(|cause| self.server.explain(cause))?,
        };
        let has = |name, value| settings.get(name).is_some_and(|found| found == value);
        Ok(has("appendfsync", "always") && has("no-appendfsync-on-rewrite", "no"))
    }

    fn changes(&mut self) -> BoxStream<'static, Change> {
        let next = async |mut pushes: Option<mpsc::Receiver<PushInfo>>| loop {
            let push = pushes.as_mut()?.recv().await.filter(|push| push.kind != PushKind::Disconnection)?;
            if let (PushKind::Message, [_, Value::BulkString(message)]) = (push.kind, &push.data[..]) {
                return Some((message.clone(), pushes));
            }
        };
        let secret = format!("{}{}", self.secret, self.generation);
        stream::unfold(self.pushes.take(), next)
            .filter_map(move |hint| ready(parse_hint(&hint, &secret)))
            .boxed()
    }
}

/// Parses a change notification from Pub/Sub: `SIGNATURE KEY [VERSION [REPLACED_VERSION VALUE]]`. Returns
/// `None` if the signature is wrong.
fn parse_hint(message: &[u8], secret: &str) -> Option<Change> {
    let (signature, message) = message.split_at_checked(41)?;
    let expected = Sha1::from(format!("{secret}{}", Sha1::from(message).digest())).digest();
    let message = (signature == format!("{expected} ").as_bytes()).then_some(message)?;
    let mut parts = message.splitn(4, |byte| *byte == b' ');
    let mut word = || parts.next().map(String::from_utf8_lossy);
    let change = Change::new(word().unwrap_or_default(), word().map(Version::new));
    Some(match (word(), parts.next()) {
        (Some(replaced), Some(value)) => change.with_value(Version::new(replaced), value.into()),
        _ => change,
    })
}

/// Connects to whichever address answers first. The attempts start 100 ms apart, so that an address that
/// drops all packets does not block the others (Happy Eyeballs, RFC 8305).
pub(crate) async fn connect_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let attempt = |(address, place): (SocketAddr, u64)| async move {
        sleep(Duration::from_millis(100 * place)).await;
        TcpStream::connect(address).await
    };
    Ok(select_ok(addresses.into_iter().zip(0..).map(attempt).map(Box::pin)).await?.0)
}

fn unique() -> String {
    format!("{:016x}", random())
}
