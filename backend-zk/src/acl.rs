//! [`Access`]: the ACLs of the znodes that a session creates. ZooKeeper itself never inherits an ACL.

use zookeeper_client::{self as zk, Acl, Permission};

use crate::config::Config;
use crate::znode_name::SESSIONS;

/// Who may access the znodes that a session creates.
pub(crate) enum Access {
    Anyone,
    /// Only the session's own login.
    Creator,
    /// The identities that share the root.
    Shared(Vec<Acl>),
}

impl Access {
    /// A SASL or certificate login may differ between the processes of an election, so such a client shares its znodes
    /// with the identities in the ACL of `<root>/.sessions`. Every candidate may create a znode there.
    pub(crate) async fn of(client: &zk::Client, config: &Config) -> Result<Self, zk::Error> {
        if config.user.is_some() {
            return Ok(Self::Creator);
        }
        if config.tls.is_none() && config.clients.is_none() {
            return Ok(Self::Anyone);
        }
        let sessions = format!("{}/{SESSIONS}", config.root);
        let read = match client.get_acl(&sessions).await {
            Err(zk::Error::NoNode)
                if !config.read_only && protect(client, &config.root, &sessions).await? =>
            {
                client.get_acl(&sessions).await
            }
            Err(zk::Error::NoNode) => client.get_acl(&config.root).await,
            read => read,
        };
        let mut named = match read {
            Err(zk::Error::NoNode) => return Ok(Self::Anyone),
            // The root is protected, but we cannot tell who shares it.
            Err(zk::Error::NoAuth) => return Ok(Self::Creator),
            read => read?.0,
        };
        let has_masked = named.extract_if(.., |acl| is_masked(acl)).count() > 0;
        let mut needs_login = true;
        for acl in named.iter_mut().filter(|acl| acl.permission().has(Permission::CREATE)) {
            needs_login &= !["world", "ip"].contains(&acl.scheme());
            *acl = Acl::new(Permission::ALL, acl.auth_id().clone());
        }
        // This client may be one of the masked users.
        if has_masked && needs_login {
            named.extend_from_slice(&zk::Acls::creator_all());
        }
        Ok(Self::Shared(named))
    }

    /// Returns the ACL for elections, records, checkpoints and the heartbeat znode.
    pub(crate) fn acls(&self) -> zk::Acls<'_> {
        match self {
            Self::Anyone => zk::Acls::anyone_all(),
            Self::Creator => zk::Acls::creator_all(),
            Self::Shared(acls) => zk::Acls::new(acls),
        }
    }

    /// Returns the ACL for `<root>/.sessions` and `<root>/.checkpoints`.
    ///
    /// The `delete` permission on such a znode covers its children, regardless of their own ACLs. So the znode gets the
    /// root's ACL, which names the users who share the root, but a session whose own znodes are protected never
    /// creates an open one.
    pub(crate) async fn for_parent(&self, client: &zk::Client, root: &str) -> Result<Vec<Acl>, zk::Error> {
        let mut acls = match client.get_acl(root).await {
            Err(zk::Error::NoAuth | zk::Error::NoNode) => Vec::new(),
            read => read?.0,
        };
        let is_private = matches!(self, Self::Creator) || (is_open(&acls) && !is_open(&self.acls()));
        acls.retain(|acl| !is_masked(acl) && !(is_private && acl.scheme() == "world"));
        if is_private || acls.is_empty() {
            acls.extend_from_slice(&self.acls());
        }
        Ok(acls)
    }
}

/// If the root is open or missing, creates `sessions` for the client's login. Returns whether it has done so.
async fn protect(client: &zk::Client, root: &str, sessions: &str) -> Result<bool, zk::Error> {
    match client.get_acl(root).await {
        Ok((acls, _)) if is_open(&acls) => {}
        // Other applications may share the root's ancestors.
        Err(zk::Error::NoNode) => {
            if let Some((ancestors, _)) = root.rsplit_once('/').filter(|(ancestors, _)| !ancestors.is_empty())
            {
                match client
                    .mkdir(ancestors, &zk::CreateMode::Persistent.with_acls(zk::Acls::anyone_all()))
                    .await
                {
                    Ok(()) | Err(zk::Error::NoAuth) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(_) | Err(zk::Error::NoAuth) => return Ok(false),
        Err(error) => return Err(error),
    }
    let acls = Access::Creator.for_parent(client, root).await?;
    match client.mkdir(sessions, &zk::CreateMode::Persistent.with_acls(zk::Acls::new(&acls))).await {
        // `InvalidAcl` means that the client has no login. The first heartbeat explains a `NoAuth`.
        Err(zk::Error::InvalidAcl | zk::Error::NoAuth) => Ok(false),
        created => created.map(|()| true),
    }
}

/// Returns whether anyone may create znodes.
fn is_open(acls: &[Acl]) -> bool {
    acls.iter().any(|acl| acl.scheme() == "world" && acl.permission().has(Permission::CREATE))
}

/// If we lack the `admin` permission, servers mask each digest in an ACL as `x`, so we cannot copy it.
fn is_masked(acl: &Acl) -> bool {
    acl.scheme() == "digest" && acl.id().ends_with(":x")
}
