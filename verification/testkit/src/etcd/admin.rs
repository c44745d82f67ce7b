//! An etcd client for administrative actions, which shares no code with the backend under test.

use std::{fs, time::Duration};

use anyhow::{Context, Result, anyhow};
use etcd_client::{
    Certificate, Client, CompactionOptions, ConnectOptions, DeleteOptions, GetOptions, Identity,
    LeaseTimeToLiveOptions, Permission, SortOrder, SortTarget, TlsOptions,
};
use tokio::time::timeout;

use super::Etcd;
use crate::{READY_WITHIN, Record, tls::Certificates, until};

/// A paused server accepts connections but never responds; after this time the next one is tried.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// An administrator's direct connection to one of the servers, bypassing all proxies.
///
/// It is bound to the server that answered first; take a new one after that server was killed or paused.
#[derive(Clone)]
pub struct EtcdAdmin {
    client: Client,
}

impl Etcd {
    /// Connects as an administrator to the first server that answers.
    ///
    /// # Errors
    /// When none does.
    pub async fn admin(&self) -> Result<EtcdAdmin> {
        self.admin_with(ConnectOptions::new()).await
    }

    /// The same once [`EtcdAdmin::enable_auth`] was called.
    ///
    /// # Errors
    /// When no server answers, or they refuse the password.
    pub async fn admin_as(&self, user: &str, password: &str) -> Result<EtcdAdmin> {
        self.admin_with(ConnectOptions::new().with_user(user, password)).await
    }

    async fn admin_with(&self, options: ConnectOptions) -> Result<EtcdAdmin> {
        let mut failure = anyhow!("there is no server");
        for i in 0..self.nodes() {
            match self.admin_at(i, options.clone()).await {
                Ok(admin) => return Ok(admin),
                Err(error) => failure = error,
            }
        }
        Err(failure.context("SET-UP: the administrator cannot connect"))
    }

    async fn admin_at(&self, i: usize, options: ConnectOptions) -> Result<EtcdAdmin> {
        // A single server has no fallback, and a slow disk may delay it.
        let within = if self.nodes() == 1 { ANSWER_WITHIN * 10 } else { ANSWER_WITHIN };
        let mut options = options.with_timeout(within).with_connect_timeout(within);
        let mut scheme = "http";
        if let Some(certificates) = &self.options.certificates {
            options = options.with_tls(client_tls(certificates)?);
            scheme = "https";
        }
        let endpoint = &self.endpoints()[i];
        let attempt = timeout(within, connect(format!("{scheme}://{endpoint}"), options)).await;
        let client = attempt.map_err(anyhow::Error::from).flatten();
        Ok(EtcdAdmin { client: client.with_context(|| format!("etcd at {endpoint}"))? })
    }

    /// Transfers the leadership of the cluster to that server.
    ///
    /// # Errors
    /// When it does not answer, or does not lead within a minute.
    pub async fn promote(&self, i: usize) -> Result<()> {
        let status =
            self.admin_at(i, ConnectOptions::new()).await?.client.maintenance_client().status().await?;
        let member = status.header().context("an answer without a header")?.member_id();
        let promoted = until("another leader of the cluster", READY_WITHIN, || async {
            let leader = self.leader().await?;
            // Only the current leader can transfer leadership. If it has changed, the next iteration retries.
            if leader != i
                && let Ok(admin) = self.admin_at(leader, ConnectOptions::new()).await
            {
                let _ = admin.client.maintenance_client().move_leader(member).await;
            }
            Ok((leader == i).then_some(()))
        });
        promoted.await
    }
}

/// Connects and performs a read, because the client connects lazily.
async fn connect(url: String, options: ConnectOptions) -> Result<Client> {
    let client = Client::connect([url], Some(options)).await?;
    client.kv_client().get("testkit", Some(GetOptions::new().with_count_only())).await?;
    Ok(client)
}

fn client_tls(certificates: &Certificates) -> Result<TlsOptions> {
    let identity = Identity::from_pem(
        fs::read(certificates.client_certificate())?,
        fs::read(certificates.client_key())?,
    );
    let authority = Certificate::from_pem(fs::read(certificates.authority())?);
    Ok(TlsOptions::new().ca_certificate(authority).identity(identity))
}

impl EtcdAdmin {
    /// The records under `prefix` (for an election: `<root>/<election>/`), in the order of the queue.
    ///
    /// # Errors
    /// When the server does not answer; so do all methods.
    pub async fn records(&self, prefix: &str) -> Result<Vec<Record>> {
        let options = GetOptions::new().with_prefix().with_sort(SortTarget::Create, SortOrder::Ascend);
        let answer = self.client.kv_client().get(prefix, Some(options)).await?;
        let record = |pair: &etcd_client::KeyValue| Record {
            key: String::from_utf8_lossy(pair.key()).into_owned(),
            value: pair.value().to_vec(),
            session: pair.lease(),
            order: pair.create_revision(),
        };
        Ok(answer.kvs().iter().map(record).collect())
    }

    /// Writes a key without a lease.
    ///
    /// # Errors
    /// When the server refuses.
    pub async fn put(&self, key: &str, value: &[u8]) -> Result<()> {
        self.client.kv_client().put(key, value, None).await?;
        Ok(())
    }

    /// Writes a revision at each `interval`, as an application would.
    ///
    /// # Errors
    /// If a write fails.
    pub async fn put_every(&self, interval: std::time::Duration, key: &str) -> Result<!> {
        loop {
            tokio::time::sleep(interval).await;
            self.put(key, b"").await?;
        }
    }

    /// Deletes one record; true when there was one.
    ///
    /// # Errors
    /// When the server refuses.
    pub async fn delete(&self, key: &str) -> Result<bool> {
        Ok(self.client.kv_client().delete(key, None).await?.deleted() > 0)
    }

    /// Deletes everything under `prefix` and returns the number of keys.
    ///
    /// # Errors
    /// When the server refuses.
    pub async fn delete_all(&self, prefix: &str) -> Result<i64> {
        let options = DeleteOptions::new().with_prefix();
        Ok(self.client.kv_client().delete(prefix, Some(options)).await?.deleted())
    }

    /// The leases that exist.
    ///
    /// # Errors
    /// When the server refuses.
    pub async fn leases(&self) -> Result<Vec<i64>> {
        let answer = self.client.lease_client().leases().await?;
        Ok(answer.leases().iter().map(etcd_client::LeaseStatus::id).collect())
    }

    /// Revokes `lease`, and the other leases of its session, whose mailbox names begin with the same three bytes.
    ///
    /// # Errors
    /// When the server refuses.
    pub async fn end_session(&self, lease: i64) -> Result<()> {
        let mailbox = async |lease| {
            let options = LeaseTimeToLiveOptions::new().with_keys();
            let listed = self.client.lease_client().time_to_live(lease, Some(options)).await?;
            let name =
                |key: &Vec<u8>| Some(str::from_utf8(key).ok()?.split_once(",m=")?.1.get(..6)?.to_owned());
            anyhow::Ok(listed.keys().iter().find_map(name))
        };
        let own = mailbox(lease).await?;
        self.revoke(lease).await?;
        for other in self.leases().await? {
            if own.is_some() && mailbox(other).await? == own {
                // The session may just have revoked this lease itself.
                self.revoke(other).await.ok();
            }
        }
        Ok(())
    }

    /// Revokes a lease, and with it every record it holds.
    ///
    /// # Errors
    /// When there is no such lease.
    pub async fn revoke(&self, lease: i64) -> Result<()> {
        self.client.lease_client().revoke(lease).await?;
        Ok(())
    }

    /// The present revision of the store.
    ///
    /// # Errors
    /// When the server refuses.
    pub async fn revision(&self) -> Result<i64> {
        let answer =
            self.client.kv_client().get("testkit", Some(GetOptions::new().with_count_only())).await?;
        Ok(answer.header().context("an answer without a header")?.revision())
    }

    /// Compacts the store up to the current revision, so that the server cancels watches from older revisions.
    ///
    /// # Errors
    /// When nothing was written since the last compaction.
    pub async fn compact(&self) -> Result<i64> {
        let revision = self.revision().await?;
        let options = CompactionOptions::new().with_physical();
        self.client.kv_client().compact(revision, Some(options)).await?;
        Ok(revision)
    }

    /// Adds a user who may read and write what is under `prefix` and nothing else.
    ///
    /// # Errors
    /// When the user exists.
    pub async fn add_user(&self, name: &str, password: &str, prefix: &str) -> Result<()> {
        let mut auth = self.client.auth_client();
        auth.user_add(name, password, None).await?;
        auth.role_add(name).await?;
        auth.role_grant_permission(name, Permission::read_write(prefix).with_prefix()).await?;
        auth.user_grant_role(name, name).await?;
        Ok(())
    }

    /// Creates the user `root` and turns authentication on. This connection is refused from then on: go on with
    /// [`Etcd::admin_as`].
    ///
    /// # Errors
    /// When it is on already.
    pub async fn enable_auth(&self, root_password: &str) -> Result<()> {
        let mut auth = self.client.auth_client();
        auth.user_add("root", root_password, None).await?;
        auth.role_add("root").await?;
        auth.user_grant_role("root", "root").await?;
        auth.auth_enable().await?;
        Ok(())
    }
}
