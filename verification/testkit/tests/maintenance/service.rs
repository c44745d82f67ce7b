//! Starts each service, and carries out each maintenance event on it as an operator would.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use testkit::{
    Backend, Servers,
    etcd::{Etcd, EtcdOptions},
    kubernetes::{Access, CANDIDATE_RIGHTS, Kubernetes, KubernetesOptions},
    minio::{ACCESS_KEY, BUCKET, Minio, SECRET},
    postgres::{Postgres, PostgresOptions},
    raft::{RaftCluster, RaftOptions},
    redis::{Redis, RedisOptions},
    tls::{Certificates, RaftCertificates},
    until,
    zk::{Zk, ZkOptions},
};
use tokio::process::Command;
use zookeeper_client::{Acl, AuthId, Permission};

use crate::table::Event;

const NEW_PASSWORD: &str = "rotated-secret";

/// An admission policy that rejects every write to the clients' Leases with status 422.
const FREEZE: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: { name: freeze }
spec:
  matchConstraints:
    resourceRules:
      - { apiGroups: [coordination.k8s.io], apiVersions: ['*'], operations: ['*'], resources: [leases] }
  validations:
    - expression: request.namespace != 'test-0'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: { name: freeze }
spec: { policyName: freeze, validationActions: [Deny] }
";

pub(crate) enum Service {
    Etcd(Etcd),
    Zk(Zk, Certificates),
    Embedded(RaftCluster),
    Postgres(Postgres),
    Kubernetes(Kubernetes, Access),
    Redis(Redis),
    S3(Minio),
}

/// Runs a shell script in `directory`, and returns its output.
async fn sh(directory: &Path, script: &str) -> Result<String> {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().await?;
    ensure!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

async fn etcdctl(etcd: &Etcd, arguments: &str) -> Result<String> {
    // Hashing a password can exceed the default of 5 s on busy cores.
    let etcdctl = format!("etcdctl --endpoints={} --user=root:root --command-timeout=30s", etcd.authority());
    sh(etcd.folder(), &format!("echo {NEW_PASSWORD} | {etcdctl} {arguments}")).await
}

/// Fills half of the reduced quota with history, as weeks of renewals would do to the default quota.
async fn age(etcd: &Etcd) -> Result<()> {
    let admin = etcd.admin().await?;
    for _ in 0..200 {
        admin.put("history", &vec![0; 100_000]).await?;
    }
    Ok(())
}

pub(crate) async fn copy_files(from: &Path, to: &Path) -> Result<()> {
    sh(from, &format!("cp * {to:?}")).await.map(drop)
}

impl Service {
    /// Starts the service, and writes the clients' credentials to the directory `secrets`.
    pub(crate) async fn start(backend: Backend, event: Event, secrets: &Path) -> Result<Self> {
        let loses_quorum = event == Event::Down(30) && matches!(backend, Backend::Etcd | Backend::Zk);
        let members = if event == Event::MemberDown || loses_quorum { 3 } else { 1 };
        fs::write(secrets.join("password"), SECRET)?;
        Ok(match backend {
            Backend::Etcd => {
                let etcd =
                    Etcd::start(EtcdOptions::new().nodes(members).flag("--quota-backend-bytes=33554432"))
                        .await?;
                age(&etcd).await?;
                if matches!(event, Event::Rotation | Event::Refusal) {
                    etcd.admin().await?.add_user("app", SECRET, "/election/").await?;
                    etcd.admin().await?.enable_auth("root").await?;
                }
                Self::Etcd(etcd)
            }
            Backend::Zk => {
                let (options, tls) = (ZkOptions::new().nodes(members), Certificates::new("app")?);
                copy_files(tls.folder(), secrets).await?;
                Self::Zk(
                    Zk::start(if event == Event::Rotation { options.tls(&tls) } else { options }).await?,
                    tls,
                )
            }
            Backend::Raft | Backend::Paxos => {
                let options = match backend {
                    Backend::Raft => RaftOptions::new(env!("CARGO_BIN_EXE_testkit-raft-node")),
                    _ => RaftOptions::paxos(env!("CARGO_BIN_EXE_testkit-paxos-node")),
                };
                let group = RaftCluster::start(options.profile("default").secure()).await?;
                copy_files(group.certificates().context("no TLS")?.folder(), secrets).await?;
                Self::Embedded(group)
            }
            Backend::Postgres => {
                let options = PostgresOptions::default().nodes(members).asynchronous();
                let postgres = Postgres::start_with(options.rule("host all app all scram-sha-256")).await?;
                let role = format!("CREATE USER app PASSWORD '{SECRET}'");
                postgres.sql(0, &format!("{role}; GRANT CREATE ON DATABASE postgres TO app")).await?;
                Self::Postgres(postgres)
            }
            Backend::Kubernetes => {
                let servers = if matches!(event, Event::MemberDown | Event::Move) { 2 } else { 1 };
                let cluster = Kubernetes::start(KubernetesOptions::new().nodes(servers)).await?;
                let admin = cluster.namespace().await?;
                copy_files(admin.certificates().folder(), secrets).await?;
                fs::write(
                    secrets.join("token"),
                    admin.service_account("old", &[CANDIDATE_RIGHTS]).await?.token(),
                )?;
                let admin = admin.at(&cluster.endpoints()[servers - 1]);
                Self::Kubernetes(cluster, admin)
            }
            Backend::Redis => {
                let flags = [
                    "--save",
                    "3600",
                    "1",
                    "--user",
                    "app",
                    "on",
                    &format!(">{SECRET}"),
                    "~*",
                    "&*",
                    "+@all",
                ];
                Self::Redis(Redis::start(RedisOptions::new().flags(&flags)).await?)
            }
            Backend::S3 => Self::S3(Minio::start().await?),
            Backend::Memory => bail!("the memory backend has no service"),
        })
    }

    /// The server processes, and their addresses.
    pub(crate) fn servers(&self) -> (&Servers, Vec<String>) {
        match self {
            Self::Etcd(etcd) => (etcd, etcd.endpoints()),
            Self::Zk(zk, _) => (zk, zk.endpoints()),
            Self::Embedded(group) => (group, group.endpoints()),
            Self::Postgres(postgres) => (postgres, postgres.endpoints()),
            Self::Kubernetes(cluster, _) => (cluster, cluster.endpoints()),
            Self::Redis(redis) => (redis, redis.endpoints()),
            Self::S3(minio) => (minio, minio.endpoints()),
        }
    }

    /// A URL with nothing but the address `at` and the credentials.
    pub(crate) fn url(&self, event: Event, at: &str, secrets: &Path) -> String {
        let secrets = secrets.display();
        let (password, ca) = (format!("password_file={secrets}/password"), format!("ca={secrets}/ca.pem"));
        let tls = format!("{ca}&cert={secrets}/client.pem&key={secrets}/client.key");
        match self {
            Self::Etcd(_) if matches!(event, Event::Rotation | Event::Refusal) => {
                format!("etcd://app@{at}?{password}")
            }
            Self::Etcd(_) => format!("etcd://{at}"),
            Self::Zk(zk, _) if event == Event::Rotation => {
                format!("zks://{}?{tls}", zk.secure_endpoints()[0])
            }
            Self::Zk(..) => format!("zk://{at}"),
            Self::Embedded(group) => format!("{}://{at}?{tls}", group.scheme()),
            Self::Postgres(_) => format!("postgres://app@{at}/postgres?create=yes&{password}"),
            Self::Kubernetes(..) => {
                format!("kubernetes://{at}?{ca}&token_file={secrets}/token&namespace=test-0")
            }
            Self::Redis(_) => format!("redis://app@{at}?{password}"),
            Self::S3(_) => format!("s3://{ACCESS_KEY}@{BUCKET}?endpoint=http://{at}&{password}"),
        }
    }

    /// Shuts down the servers from number `first` on. Like a supervisor, it kills a server that takes too long.
    pub(crate) async fn stop(&self, first: usize) -> Result<()> {
        let (servers, _) = self.servers();
        (first..servers.nodes()).try_for_each(|i| servers.node(i).interrupt())?;
        for node in (first..servers.nodes()).map(|i| servers.node(i)) {
            let _ = until("the exit", Duration::from_millis(500), || async { node.exit_status() }).await;
            node.kill()?;
        }
        Ok(())
    }

    /// Starts the servers from number `first` on, and waits until they serve.
    pub(crate) async fn restart(&self, first: usize) -> Result<()> {
        let (servers, _) = self.servers();
        (first..servers.nodes()).try_for_each(|i| servers.restart_unready(i))?;
        match self {
            Self::Etcd(etcd) => etcd.wait_ready().await,
            Self::Zk(zk, _) => zk.wait_ready().await,
            Self::Embedded(group) => group.wait_ready().await,
            Self::Postgres(postgres) => postgres.wait_ready().await,
            Self::Kubernetes(cluster, _) => cluster.wait_ready().await,
            Self::Redis(redis) => redis.wait_ready().await,
            Self::S3(minio) => minio.wait_ready().await,
        }
    }

    /// Makes the service reject the old credentials, cuts the connections, and writes the new credentials to `secrets`.
    pub(crate) async fn rotate(&self, secrets: &Path) -> Result<()> {
        fs::write(secrets.join("password"), NEW_PASSWORD)?;
        let replace_certificates = async |new: &Path, old: &Path| {
            copy_files(new, secrets).await?;
            copy_files(new, old).await?;
            self.restart(0).await
        };
        match self {
            Self::Etcd(etcd) => etcdctl(etcd, "user passwd app --interactive=false").await.map(drop),
            Self::Zk(_, old) => replace_certificates(Certificates::new("app")?.folder(), old.folder()).await,
            Self::Embedded(group) => {
                let old = group.certificates().context("no TLS")?;
                replace_certificates(RaftCertificates::new(3)?.folder(), old.folder()).await
            }
            Self::Postgres(postgres) => {
                postgres.sql(0, &format!("ALTER USER app PASSWORD '{NEW_PASSWORD}'")).await?;
                let cut = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'";
                postgres.sql(0, cut).await.map(drop)
            }
            Self::Kubernetes(_, admin) => {
                fs::write(
                    secrets.join("token"),
                    admin.service_account("new", &[CANDIDATE_RIGHTS]).await?.token(),
                )?;
                admin.kubectl(&["delete", "serviceaccount", "old"]).await?;
                // The API server caches its verdict on a token.
                self.restart(0).await
            }
            Self::Redis(redis) => {
                redis.run(&format!("ACL SETUSER app resetpass >{NEW_PASSWORD}")).await?;
                redis.run("CLIENT KILL USER app").await
            }
            Self::S3(minio) => minio.node(0).restart_with(&[("MINIO_ROOT_PASSWORD", NEW_PASSWORD.into())]),
        }
    }

    /// Takes the clients' permission to write away, or gives it back.
    pub(crate) async fn allow_writes(&self, allow: bool) -> Result<()> {
        let choose = |allowed, refused| if allow { allowed } else { refused };
        match self {
            Self::Etcd(etcd) => {
                let access = choose("readwrite", "read");
                etcdctl(etcd, &format!("role grant-permission app --prefix=true {access} /election/"))
                    .await
                    .map(drop)
            }
            Self::Zk(zk, _) => {
                let admin = zk.admin().await?;
                let permission = if allow { Permission::ALL } else { Permission::READ | Permission::ADMIN };
                let acl = [Acl::new(permission, AuthId::anyone())];
                let mut paths = vec!["/election".to_owned()];
                while let Some(path) = paths.pop() {
                    // An ephemeral znode may have disappeared since it was listed.
                    let _ = admin.client().set_acl(&path, &acl, None).await;
                    let children = admin.client().list_children(&path).await.unwrap_or_default();
                    paths.extend(children.iter().map(|child| format!("{path}/{child}")));
                }
                Ok(())
            }
            Self::Postgres(postgres) => {
                let rights = "INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA election";
                let sql = format!("{} {rights} {} app", choose("GRANT", "REVOKE"), choose("TO", "FROM"));
                postgres.sql(0, &sql).await.map(drop)
            }
            Self::Kubernetes(_, admin) if allow => {
                admin.kubectl(&["delete", "validatingadmissionpolicybinding", "freeze"]).await.map(drop)
            }
            Self::Kubernetes(_, admin) => admin.apply(FREEZE).await,
            Self::Redis(redis) => redis.run(&format!("ACL SETUSER app {}@write", choose("+", "-"))).await,
            // The only user is the root user, whom no policy restricts.
            Self::S3(minio) => minio.set_quota(if allow { 0 } else { 1 }).await,
            Self::Embedded(_) => bail!("Raft and Paxos have no permission to write"),
        }
    }

    pub(crate) async fn back_up(&self) -> Result<String> {
        match self {
            Self::Etcd(etcd) => etcdctl(etcd, "snapshot save backup").await,
            Self::Kubernetes(cluster, _) => etcdctl(cluster.etcd(), "snapshot save backup").await,
            Self::Postgres(postgres) => postgres.dump("election").await,
            Self::Redis(redis) => sh(redis.folder(), "redis-cli -s socket --rdb backup").await,
            // tar exits with 1 if a file changes meanwhile.
            _ => sh(self.servers().0.folder(), "tar -cSf backup */ || [ $? = 1 ]").await,
        }
    }

    pub(crate) async fn reset(&self) -> Result<()> {
        let data = match self {
            Self::Postgres(postgres) => {
                return postgres.sql(0, "DROP SCHEMA election CASCADE").await.map(drop);
            }
            Self::Kubernetes(_, admin) => {
                return admin.kubectl(&["delete", "leases", "--all"]).await.map(drop);
            }
            Self::Redis(redis) => return redis.run("FLUSHALL").await,
            Self::Etcd(_) | Self::Embedded(_) => "n?/*",
            Self::Zk(..) => "n0/data/version-2",
            Self::S3(_) => "data/*/election",
        };
        self.stop(0).await?;
        sh(self.servers().0.folder(), &format!("rm -rf {data}")).await?;
        self.restart(0).await?;
        if let Self::Etcd(etcd) = self { age(etcd).await } else { Ok(()) }
    }

    /// Counts what the service stores: revisions, znodes, sessions, rows, Leases, fields or objects.
    pub(crate) async fn size(&self) -> Result<usize> {
        let number_after = |label: &str, text: String| {
            let rest = text.split_once(label).with_context(|| format!("no {label} in {text}"))?.1;
            Ok(rest.split_whitespace().next().unwrap_or_default().parse()?)
        };
        match self {
            Self::Etcd(etcd) => {
                Ok(etcd.metric(etcd.nodes() - 1, "etcd_debugging_mvcc_current_revision").await? as usize)
            }
            Self::Zk(zk, _) => {
                number_after("Node count:", zk.four_letter_word(zk.nodes() - 1, "srvr").await?)
            }
            Self::Embedded(group) => {
                let url = format!("{}://{}?{}", group.scheme(), group.authority(), group.query("admin"));
                Ok(testkit::service::embedded_admin(&url).await?.status().await.sessions.try_into()?)
            }
            Self::Postgres(postgres) => {
                let rows = "SELECT count(*) FROM election.sessions s LEFT JOIN election.candidates ON session = s.id";
                Ok(postgres.sql(0, rows).await?.parse()?)
            }
            Self::Kubernetes(_, admin) => Ok(admin.kubectl(&["get", "leases"]).await?.lines().count()),
            Self::Redis(redis) => redis.ask("HLEN election").await,
            Self::S3(minio) => Ok(sh(minio.folder(), "ls data/*/election").await?.lines().count()),
        }
    }
}
