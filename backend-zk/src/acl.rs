//! [`Access`]: the ACLs of the znodes that a session creates. ZooKeeper itself never inherits an ACL.

use election_core::backend::should_log;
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
    /// with the identities in the ACL of `<root>/.sessions`. Every candidate may create a znode there. If that znode is
    /// open or missing, the client shares them with the identities that the root's ACL names.
    pub(crate) async fn of(client: &zk::Client, config: &Config) -> Result<Self, zk::Error> {
        if config.user.is_some() {
            return Ok(Self::Creator);
        }
        if config.tls.is_none() && config.clients.is_none() {
            return Ok(Self::Anyone);
        }
        let sessions = format!("{}/{SESSIONS}", config.root);
        let mut named = match client.get_acl(&sessions).await {
            Ok((acls, _)) if !is_open(&acls) => acls,
            // The znode is protected, but we cannot tell who shares it.
            Err(zk::Error::NoAuth) => return Ok(Self::Creator),
            Ok(_) | Err(zk::Error::NoNode) if config.read_only => return Ok(Self::Anyone),
            // An open znode does not show that anyone meant to share it: a process without a login may have created it.
            Ok((open, _)) => {
                let protected = protect(client, &config.root, &sessions).await?;
                if protected.is_some() && should_log("open sessions znode") {
                    tracing::warn!(
                        "{sessions} is open to anyone, but new znodes admit only this login and the identities in the root's \
                         ACL: name all identities that share the root with `setAcl -R {}`",
                        config.root
                    );
                }
                protected.unwrap_or(open)
            }
            Err(zk::Error::NoNode) => match protect(client, &config.root, &sessions).await? {
                Some(acls) => acls,
                None => Self::Anyone.for_parent(client, &config.root).await?,
            },
            Err(error) => return Err(error),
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

/// Returns the ACL that admits the client's login and the identities that the root names, and creates `sessions` with it
/// if that is missing. Returns `None` if the client has no login.
async fn protect(client: &zk::Client, root: &str, sessions: &str) -> Result<Option<Vec<Acl>>, zk::Error> {
    let mut acls = match client.get_acl(root).await {
        Ok((acls, _)) => acls,
        Err(zk::Error::NoAuth) => Vec::new(),
        Err(zk::Error::NoNode) => create_ancestors(client, root).await.map(|()| Vec::new())?,
        Err(error) => return Err(error),
    };
    let is_open = is_open(&acls);
    acls.retain(|acl| !is_masked(acl) && !(is_open && acl.scheme() == "world"));
    acls.extend_from_slice(&zk::Acls::creator_all());
    // Servers refuse the ACL of a client without a login before they look at the znode or its parent.
    match client.mkdir(sessions, &zk::CreateMode::Persistent.with_acls(zk::Acls::new(&acls))).await {
        Err(zk::Error::InvalidAcl) => Ok(None),
        // If a `NoAuth` matters, the first heartbeat explains it.
        Ok(()) | Err(zk::Error::NoAuth) => Ok(Some(acls)),
        Err(error) => Err(error),
    }
}

/// Creates the root's ancestors as open znodes, because other applications may share them.
async fn create_ancestors(client: &zk::Client, root: &str) -> Result<(), zk::Error> {
    let Some((ancestors, _)) = root.rsplit_once('/').filter(|(ancestors, _)| !ancestors.is_empty()) else {
        return Ok(());
    };
    match client.mkdir(ancestors, &zk::CreateMode::Persistent.with_acls(zk::Acls::anyone_all())).await {
        Err(zk::Error::NoAuth) => Ok(()),
        created => created,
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
