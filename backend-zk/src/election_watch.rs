//! [`ElectionWatch`]: a persistent recursive watch on an election's znode.

use std::sync::Arc;

use election_core::backend::runtime;
use futures::FutureExt;
use futures::future::BoxFuture;
use zookeeper_client as zk;

use crate::session::Session;
use crate::watch_budget::PathLock;

/// A persistent recursive watch on an election's znode. Several instances can exist for one election, and the
/// client shares one server-side watch among them.
///
/// Each instance holds `path_lock` from sending a request that sets or removes the watch until the response
/// arrives (`WatchBudget::path_lock` explains why). Simply dropping the client's watcher would not wait for
/// that response.
pub(crate) struct ElectionWatch {
    /// The request that sets the watch. It is never cancelled.
    setting: Option<BoxFuture<'static, Result<zk::PersistentWatcher, zk::Error>>>,
    watcher: Option<zk::PersistentWatcher>,
    path_lock: Option<Arc<PathLock>>,
}

impl ElectionWatch {
    /// Waits for the path lock, so that the watch can be [set](Self::set). Sends no request.
    pub(crate) async fn new(session: &Session, election: &str) -> Self {
        let path_lock = session.watch_budget.path_lock(election);
        let locked = path_lock.clone().lock_owned().await;
        let client = session.client.clone();
        let path = election.to_owned();
        let setting = async move {
            let _locked = locked;
            client.watch(&path, zk::AddWatchMode::PersistentRecursive).await
        };
        Self { setting: Some(setting.boxed()), watcher: None, path_lock: Some(path_lock) }
    }

    pub(crate) async fn set(&mut self) -> Result<&mut zk::PersistentWatcher, zk::Error> {
        if let Some(setting) = &mut self.setting {
            let watcher = setting.await;
            self.setting = None;
            self.watcher = Some(watcher?);
        }
        self.watcher.as_mut().ok_or(zk::Error::ClientClosed)
    }
}

impl Drop for ElectionWatch {
    fn drop(&mut self) {
        let Some(path_lock) = self.path_lock.take() else { return };
        let mut watch = Self { setting: self.setting.take(), watcher: self.watcher.take(), path_lock: None };
        runtime().spawn(async move {
            let _ = watch.set().await;
            if let Some(watcher) = watch.watcher.take() {
                let _locked = path_lock.lock().await;
                #[expect(deprecated, reason = "a drop is enough if nothing waits for it")]
                watcher.remove().await.ok();
            }
        });
    }
}

/// Returns the child of the election's znode that an event refers to. Deeper znodes are ignored: the watch is
/// recursive, and the election's znode may also be the root of other elections.
pub(crate) fn child<'a>(election: &str, event: &'a zk::WatchedEvent) -> Option<&'a str> {
    event.path.strip_prefix(election)?.strip_prefix('/').filter(|child| !child.contains('/'))
}
