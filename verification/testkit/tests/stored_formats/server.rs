//! [`Server`]: copies a service's data to and from files, with the service's own interfaces.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use anyhow::{Context, Result, bail};
use etcd_client::{GetOptions, PutOptions, SortOrder, SortTarget};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use testkit::{
    Backend,
    etcd::Etcd,
    kubernetes::{Access, Kubernetes, KubernetesOptions},
    minio::Minio,
    postgres::Postgres,
    raft::{RaftCluster, RaftOptions},
    redis::{Redis, RedisOptions},
    store::Cells,
    zk::{Zk, ZkAdmin, ZkOptions},
};
use zookeeper_client::{Acls, CreateMode};

const ROOT: &str = "election";
const TTL: Duration = Duration::from_secs(4);

/// The lease to which restored etcd records are attached.
const LEASE: i64 = 1;

pub(crate) enum Server {
    Etcd(Etcd),
    Kubernetes(Kubernetes, Access),
    Postgres(Postgres),
    Raft(RaftCluster),
    Redis(Redis),
    S3(Minio),
    /// The administrator's session owns the restored records.
    Zk(Zk, ZkAdmin),
}

/// A key, znode, field or object.
#[derive(Default, Serialize, Deserialize)]
struct Entry {
    key: String,
    value: String,
    /// Whether the entry ends with its session.
    is_ephemeral: bool,
    /// The etcd revision or ZooKeeper zxid of the entry's creation, from which tokens are derived.
    created: i64,
}

impl Entry {
    fn new(key: impl Into<String>, value: impl Into<Vec<u8>>) -> Result<Self> {
        Ok(Self { key: key.into(), value: String::from_utf8(value.into())?, ..Self::default() })
    }
}

impl Server {
    pub(crate) async fn empty(backend: Backend) -> Result<Self> {
        Ok(match backend {
            Backend::Etcd => Self::Etcd(Etcd::single().await?),
            Backend::Kubernetes => {
                let server = Kubernetes::start(KubernetesOptions::new()).await?;
                let access = server.namespace().await?;
                Self::Kubernetes(server, access)
            }
            Backend::Postgres => Self::Postgres(Postgres::start().await?),
            Backend::Raft => {
                let options = RaftOptions::new(env!("CARGO_BIN_EXE_testkit-raft-node")).nodes(1);
                let options = options.parameter("snapshot_every", "16").parameter("keep_entries", "4");
                Self::Raft(RaftCluster::start(options).await?)
            }
            Backend::Redis => {
                let durable = ["--appendonly", "yes", "--appendfsync", "always"];
                Self::Redis(Redis::start(RedisOptions::new().flags(&durable)).await?)
            }
            Backend::S3 => Self::S3(Minio::start().await?),
            Backend::Zk => {
                let server = Zk::start(ZkOptions::new().tick(TTL / 4)).await?;
                let admin = server.admin().await?;
                Self::Zk(server, admin)
            }
            other => bail!("{other} stores nothing"),
        })
    }

    pub(crate) fn url(&self) -> String {
        match self {
            Self::Etcd(server) => format!("etcd://{}?ttl={TTL:?}", server.authority()),
            Self::Kubernetes(_, access) => format!("{}&ttl={TTL:?}", access.url().expect("a kubeconfig")),
            Self::Postgres(server) => format!("{}?create=yes&ttl={TTL:?}&max_ttl={TTL:?}", server.url()),
            Self::Raft(group) => {
                format!("raft://{}?ttl={TTL:?}&{}", group.authority(), group.query("client"))
            }
            Self::Redis(server) => server.url(&server.authority(), ROOT, TTL),
            Self::S3(server) => server.url(&server.authority(), ROOT, TTL),
            Self::Zk(server, _) => format!("zk://{}?ttl={TTL:?}", server.authority()),
        }
    }

    pub(crate) async fn export(&self, directory: &Path) -> Result<()> {
        let mut entries = Vec::new();
        match self {
            Self::Etcd(server) => {
                let all = GetOptions::new().with_all_keys().with_sort(SortTarget::Create, SortOrder::Ascend);
                for kv in etcd(server).await?.get("", Some(all)).await?.kvs() {
                    let (is_ephemeral, created) = (kv.lease() != 0, kv.create_revision());
                    entries.push(Entry { is_ephemeral, created, ..Entry::new(kv.key_str()?, kv.value())? });
                }
            }
            Self::Kubernetes(_, access) => {
                let leases = access.kubectl(&["get", "leases", "--output=json"]).await?;
                return Ok(fs::write(directory.join("leases.json"), leases)?);
            }
            Self::Postgres(server) => {
                return Ok(fs::write(directory.join("dump.sql"), server.dump(ROOT).await? + "\n")?);
            }
            Self::Raft(group) => {
                group.kill(0)?;
                return copy_files(&group.data(0), &directory.join("data"));
            }
            Self::Redis(server) => {
                for (field, value) in
                    server.ask::<BTreeMap<String, String>>(&format!("HGETALL {ROOT}")).await?
                {
                    entries.push(Entry::new(field, value)?);
                }
            }
            Self::S3(server) => {
                for key in server.keys(ROOT).await? {
                    let (_, value) = server.get(ROOT, &key).await?.context("an object was deleted")?;
                    entries.push(Entry::new(key, value)?);
                }
            }
            Self::Zk(_, admin) => {
                let mut paths = vec![format!("/{ROOT}")];
                while let Some(path) = paths.pop() {
                    let children = admin.client().list_children(&path).await?;
                    paths.extend(children.iter().map(|child| format!("{path}/{child}")));
                    let (value, stat) = admin.client().get_data(&path).await?;
                    let is_ephemeral = stat.ephemeral_owner != 0;
                    entries.push(Entry { is_ephemeral, created: stat.czxid, ..Entry::new(path, value)? });
                }
                entries.sort_by_key(|entry| entry.created);
            }
        }
        Ok(fs::write(directory.join("entries.json"), serde_json::to_string_pretty(&entries)? + "\n")?)
    }

    /// Starts a server with the exported data. Filler writes advance the server's counter to where it was.
    pub(crate) async fn restored(backend: Backend, directory: &Path) -> Result<Self> {
        let entries =
            || anyhow::Ok(serde_json::from_slice::<Vec<Entry>>(&fs::read(directory.join("entries.json"))?)?);
        let restored = Self::empty(backend).await?;
        match &restored {
            Self::Etcd(server) => {
                let mut client = etcd(server).await?;
                client.lease_grant(600, Some(etcd_client::LeaseGrantOptions::new().with_id(LEASE))).await?;
                for Entry { key, value, is_ephemeral, created } in entries()? {
                    advance_etcd(&mut client, created - 1).await?;
                    client.put(key, value, is_ephemeral.then(|| PutOptions::new().with_lease(LEASE))).await?;
                }
            }
            Self::Kubernetes(server, access) => {
                let mut leases: Value = serde_json::from_slice(&fs::read(directory.join("leases.json"))?)?;
                let mut client = etcd(server.etcd()).await?;
                for lease in leases["items"].as_array_mut().context("the file is not a list")? {
                    let metadata = lease["metadata"].as_object_mut().context("a Lease has no metadata")?;
                    let version = metadata["resourceVersion"].as_str().context("a Lease has no version")?;
                    advance_etcd(&mut client, version.parse()?).await?;
                    metadata.retain(|field, _| ["name", "annotations", "labels"].contains(&field.as_str()));
                }
                access.apply(&leases.to_string()).await?;
            }
            Self::Postgres(server) => {
                drop(server.sql(0, &fs::read_to_string(directory.join("dump.sql"))?).await?)
            }
            Self::Raft(group) => {
                group.kill(0)?;
                fs::remove_dir_all(group.data(0))?;
                copy_files(&directory.join("data"), &group.data(0))?;
                group.restart(0).await?;
            }
            Self::Redis(server) => {
                let client = redis::Client::open(format!("redis://{}", server.authority()))?;
                let fields: Vec<_> = entries()?.into_iter().map(|entry| (entry.key, entry.value)).collect();
                let mut connection = client.get_multiplexed_async_connection().await?;
                redis::cmd("HSET").arg(ROOT).arg(fields).exec_async(&mut connection).await?;
            }
            Self::S3(server) => {
                for entry in entries()? {
                    server.put(ROOT, &entry.key, entry.value.into()).await?;
                }
            }
            Self::Zk(_, admin) => {
                for Entry { key, value, is_ephemeral, created } in entries()? {
                    while admin.client().set_data("/", b"", None).await?.mzxid < created {}
                    let mode = if is_ephemeral { CreateMode::Ephemeral } else { CreateMode::Persistent };
                    admin
                        .client()
                        .create(&key, value.as_bytes(), &mode.with_acls(Acls::anyone_all()))
                        .await?;
                }
            }
        }
        Ok(restored)
    }

    /// Removes the restored records on etcd and ZooKeeper, as an expiry would. On the other backends, they expire
    /// after their TTL.
    pub(crate) async fn expire_sessions(&self) -> Result<()> {
        match self {
            Self::Etcd(server) => server.admin().await?.revoke(LEASE).await?,
            Self::Zk(_, admin) => {
                for path in admin.client().list_ephemerals("/").await? {
                    admin.delete(&path).await?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}

async fn etcd(server: &Etcd) -> Result<etcd_client::Client> {
    Ok(etcd_client::Client::connect(server.endpoints(), None).await?)
}

async fn advance_etcd(client: &mut etcd_client::Client, revision: i64) -> Result<()> {
    let mut response = client.get("filler", None).await?.take_header();
    while response.context("a response has no header")?.revision() < revision {
        response = client.put("filler", "", None).await?.take_header();
    }
    Ok(())
}

fn copy_files(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for file in fs::read_dir(from)? {
        let file = file?;
        fs::copy(file.path(), to.join(file.file_name()))?;
    }
    Ok(())
}
