//! One ZooKeeper session: its client, its deadline, and the write that proves it.
//!
#![doc = include_str!("proof.md")]

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use election_core::backend::{RequestLimiter, RequestPermit, SessionState};
use election_core::clock::{Clock, Instant};
use election_core::{Backoff, Timing};
use futures::FutureExt;
use tokio::sync::watch;
use tokio::time::sleep;
use zookeeper_client as zk;

use crate::config::Config;
use crate::error::is_passing;
use crate::own_records::OwnRecords;
use crate::record;
use crate::watch_budget::WatchBudget;

/// A live session. Everything but its task holds it for the time of a request only: when the last holder lets go, the client
/// closes the session and the servers remove its records.
pub(crate) struct Session {
    pub(crate) client: zk::Client,
    pub(crate) state: Arc<SessionState>,
    pub(crate) timing: Timing,
    last_renewal: Mutex<Committed>,
    /// The ephemeral znode that renewals write to: `<root>/.sessions/<session id>`. No election has a name that
    /// begins with a dot.
    mark: String,
    root: String,
    acls: zk::Acls<'static>,
    pub(crate) watch_budget: WatchBudget,
    pub(crate) own_records: Arc<OwnRecords>,
    /// Whether nobody else uses the client: then records that no candidacy holds are left over.
    exclusive: bool,
    /// Requests of a session are served in order, so a renewal waits behind all that was sent before it: these limit
    /// what that can be. For those who join or wait in a queue;
    pub(crate) joining: RequestLimiter,
    /// for those who leave one, so that they need not wait for thousands to join;
    pub(crate) leaving: Arc<RequestLimiter>,
    /// and for those who begin to observe.
    pub(crate) observing: RequestLimiter,
    /// Whether a renewal is under way. It takes several requests, one after the other, and must not wait for a full queue each
    /// time.
    renewing: watch::Sender<bool>,
}

impl AsRef<Arc<SessionState>> for Session {
    fn as_ref(&self) -> &Arc<SessionState> {
        &self.state
    }
}

/// A renewal that is under way.
struct Renewing<'a>(&'a watch::Sender<bool>);

impl<'a> Renewing<'a> {
    fn begin(renewing: &'a watch::Sender<bool>) -> Self {
        renewing.send_replace(true);
        Self(renewing)
    }
}

impl Drop for Renewing<'_> {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

/// The connection that the client had when this was made. What the servers send over one connection is in the order of
/// their changes, events and answers alike; what was missed while there was none comes in any order.
pub(crate) struct Connection(zk::StateWatcher);

impl Connection {
    /// Whether it has lasted until now: the client tells of an interruption before it passes on anything that came later.
    pub(crate) fn lasts(&mut self) -> bool {
        self.0.changed().now_or_never().is_none()
    }
}

/// A renewal that was committed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Committed {
    /// Read before its first request was handed to the client.
    pub(crate) sent: Instant,
    /// Read after its answer came: the servers saw it no later.
    pub(crate) answered: Instant,
}

impl Session {
    /// Wraps a client whose session was created by `opening`.
    ///
    /// Creating a session is itself a committed write, and the leader starts its timeout then: a fresh session
    /// is proven from the moment before it was asked for.
    pub(crate) fn fresh(
        client: zk::Client,
        opening: Committed,
        clock: Arc<dyn Clock>,
        config: &Config,
    ) -> Self {
        let timing = config.timing(client.session_timeout());
        #[cfg(zoo)]
        let timing = if election_core::zoo::planted("zk-waits-for-expired") {
            // The client says so after 7/5 of the timeout; until then it leads.
            Timing { ttl: timing.ttl * 10, ..timing }
        } else {
            timing
        };
        let mark = format!("{}/.sessions/{:016x}", config.root, client.session_id().0);
        let chroot = client.path().trim_end_matches('/').len();
        Self {
            client,
            state: SessionState::new(clock, timing, opening.sent),
            timing,
            last_renewal: Mutex::new(opening),
            mark,
            root: config.root.clone(),
            acls: acls(config),
            watch_budget: WatchBudget::new(chroot),
            own_records: Arc::new(OwnRecords::new(chroot)),
            exclusive: true,
            joining: RequestLimiter::default(),
            leaving: Arc::default(),
            observing: RequestLimiter::default(),
            renewing: watch::Sender::new(false),
        }
    }

    /// Wraps a client of unknown age: its session is proven by two renewals, which takes a third of its timeout.
    pub(crate) async fn adopt(
        client: zk::Client,
        clock: Arc<dyn Clock>,
        config: &Config,
    ) -> Result<Self, zk::Error> {
        let now = clock.now();
        let mut session = Self::fresh(client, Committed { sent: now, answered: now }, clock.clone(), config);
        let first = session.renew().await?;
        sleep(session.renewal_gap()).await;
        session.set_last_renewal(session.renew().await?);
        session.state = SessionState::new(clock, session.timing, first.sent);
        Ok(session)
    }

    pub(crate) fn connection(&self) -> Connection {
        Connection(self.client.state_watcher())
    }

    /// The path of the session's own znode: see [`write_mark`](Self::write_mark).
    pub(crate) fn mark(&self) -> &str {
        &self.mark
    }

    /// Others may have records under this session: its client was handed in.
    pub(crate) fn may_be_shared(&mut self) {
        self.exclusive = false;
    }

    pub(crate) fn last_renewal(&self) -> Committed {
        *self.last_renewal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_last_renewal(&self, committed: Committed) {
        *self.last_renewal.lock().unwrap_or_else(PoisonError::into_inner) = committed;
    }

    /// The least time from the answer to one renewal to the sending of the next, so that the leader collects the
    /// touches of the first one in between: it asks for them every half tick, and a timeout has two ticks.
    pub(crate) fn renewal_gap(&self) -> Duration {
        self.timing.ttl.mul_f64(0.3)
    }

    /// Waits for a permit for as long as the session lives: to give up would cost a candidate its place in the queue, or leave a
    /// record behind.
    pub(crate) async fn permit<'a>(&self, limiter: &'a RequestLimiter) -> RequestPermit<'a> {
        loop {
            if let Ok(permit) = limiter.acquire(self.timing.ttl).await {
                self.renewed().await;
                return permit;
            }
        }
    }

    /// Waits until no renewal is under way. Call it with a permit, before the first request.
    pub(crate) async fn renewed(&self) {
        // The session has the sender, so this cannot fail.
        let _ = self.renewing.subscribe().wait_for(|renewing| !renewing).await;
    }

    /// Makes one committed write that the leader accepts only while the session lives.
    pub(crate) async fn renew(&self) -> Result<Committed, zk::Error> {
        let clock = self.state.clock();
        #[cfg(zoo)]
        if election_core::zoo::planted("zk-pings-trusted") {
            // What a ping is: the server that we are connected to answers it by itself.
            let sent = clock.now();
            self.client.check_stat(&self.mark).await?;
            return Ok(Committed { sent, answered: clock.now() });
        }
        let _renewing = Renewing::begin(&self.renewing);
        let sent = clock.now();
        // The leader's answer passes through the queue in which it asks the follower for touches: with it, the
        // touches of the renewal before are on their way, ahead of the write below. An answer that was slow may
        // be that of a leader which has just been resumed and has not asked yet; the second one is not.
        self.client.sync(&self.mark).await?;
        if clock.now().saturating_duration_since(sent) > self.timing.ttl / 16 {
            self.client.sync(&self.mark).await?;
        }
        self.write_mark().await?;
        Ok(Committed { sent, answered: clock.now() })
    }

    /// Deposes the leaders whose records are gone, among those that have no watch: see [`WatchBudget`].
    pub(crate) async fn check_unwatched_records(self: Arc<Self>) {
        let checked = tokio::select! {
            _ = self.state.ended() => return,
            checked = self.watch_budget.check_unwatched(&self.client, &self.root) => checked,
        };
        if let Err(error) = checked {
            // Deadlines and queue are sound without; servers before 3.6 cannot list the records of a session.
            tracing::warn!(%error, "could not check the records without a watch");
        }
    }

    /// Warns of other recipes whose candidates have joined one of our elections, picked at random: they do not wait for us.
    pub(crate) async fn warn_of_foreign_records(self: Arc<Self>) {
        let Some(election) = self.own_records.some_election() else { return };
        let listed = tokio::select! {
            _ = self.state.ended() => return,
            listed = self.client.list_children(&election) => listed,
        };
        if let Ok(children) = listed {
            record::warn_of_foreign(&election, &children);
        }
    }

    /// Removes the records of this session that no candidacy holds: see [`own_records`](crate::own_records).
    pub(crate) async fn remove_stale_records(self: Arc<Self>) {
        if !self.exclusive {
            return;
        }
        let listed = tokio::select! {
            _ = self.state.ended() => return,
            listed = self.client.list_ephemerals(&self.root) => listed,
        };
        // Servers before 3.6 cannot list them.
        for path in listed.unwrap_or_default().iter().filter(|path| self.own_records.is_stale(path)) {
            tracing::warn!(path, "a record of this session belongs to no candidacy: it is removed");
            // One that is there after the next reconnect is tried again then.
            let _ = self.client.delete(path, None).await;
        }
    }

    /// Writes to our znode, or creates it. When this has been answered, the server that we are connected to has
    /// applied all that was committed before it was asked, and a deposed leader cannot have answered.
    ///
    /// No version is compared: the znode bears the id of the session and goes with it, so nothing but this
    /// session writes to it, and a write that is repeated after a lost reply does no harm. Returns the write's zxid.
    pub(crate) async fn write_mark(&self) -> Result<i64, zk::Error> {
        // Another attempt is needed when an administrator creates or deletes it between two requests.
        for _ in 0..4 {
            match self.client.set_data(&self.mark, b"", None).await {
                Err(zk::Error::NoNode) => {}
                done => return done.map(|stat| stat.mzxid),
            }
            let mode = zk::CreateMode::Ephemeral.with_acls(self.acls);
            match self.client.create(&self.mark, b"", &mode).await {
                Err(zk::Error::NodeExists) => {}
                Err(zk::Error::NoNode) => self.create_folder().await?,
                done => return done.map(|(stat, _)| stat.mzxid),
            }
        }
        Err(zk::Error::UnexpectedError(format!("{} comes and goes", self.mark)))
    }

    /// Creates an election's znode and what is above it. Plain and persistent: it costs a few bytes for every
    /// name that was ever used, and spares the queue a counter that starts anew.
    pub(crate) async fn create_election(&self, path: &str) -> Result<(), zk::Error> {
        self.client.mkdir(path, &zk::CreateMode::Persistent.with_acls(self.acls)).await
    }

    /// The candidates of an election, read again after a lost connection.
    pub(crate) async fn candidates(&self, election: &str) -> Result<Vec<String>, zk::Error> {
        let mut backoff = pauses();
        let permit = self.permit(&self.joining).await;
        let listed = loop {
            match self.client.list_children(election).await {
                Err(error) if is_passing(&error) => sleep(backoff.next_delay()).await,
                listed => break listed,
            }
        };
        permit.answered();
        match listed {
            Err(zk::Error::NoNode) => Ok(Vec::new()),
            listed => listed,
        }
    }

    /// Creates the znode above the marks. In a root that was there before us others may have elections, too, and need
    /// marks, whatever their credentials; a root that we create is ours, with all that is in it.
    async fn create_folder(&self) -> Result<(), zk::Error> {
        let (folder, _) = self.mark.rsplit_once('/').unwrap_or_default();
        let everybodys = zk::CreateMode::Persistent.with_acls(zk::Acls::anyone_all());
        match self.client.create(folder, b"", &everybodys).await {
            Err(zk::Error::NoNode) => self.create_election(folder).await,
            Err(zk::Error::NodeExists) => Ok(()),
            created => created.map(drop),
        }
    }

    pub(crate) fn acls(&self) -> zk::Acls<'static> {
        self.acls
    }
}

/// With credentials what we create is ours alone, else everybody's.
fn acls(config: &Config) -> zk::Acls<'static> {
    match config.credentials {
        Some(_) => zk::Acls::creator_all(),
        None => zk::Acls::anyone_all(),
    }
}

/// The pauses between attempts of one request. The client holds requests back while it is disconnected, so they
/// matter only for servers that refuse at once.
pub(crate) fn pauses() -> Backoff {
    Backoff::new(Duration::from_millis(1), Duration::from_millis(200))
}

#[cfg(test)]
mod tests {
    use anyhow::Context;
    use election_core::clock::BootClock;
    use election_core::{Candidate, Coordinator};
    use testkit::need::{self, Tool};
    use testkit::proxy::Proxy;
    use testkit::zk::Zk;

    use super::*;

    /// What a deletion that the servers have lost looks like afterwards.
    #[tokio::test(flavor = "multi_thread")]
    async fn stale_records_are_removed_and_registered_ones_stay() -> anyhow::Result<()> {
        if !need::has(Tool::ZooKeeper) {
            return Ok(());
        }
        let server = Zk::single().await?;
        let client = zk::Client::connect(&server.authority()).await?;
        let now = BootClock.now();
        let config = Config::parse(&format!("zk://{}", server.authority()))?;
        let opening = Committed { sent: now, answered: now };
        let session = Arc::new(Session::fresh(client, opening, Arc::new(BootClock), &config));
        session.create_election("/election/e").await?;
        let mode = zk::CreateMode::EphemeralSequential.with_acls(session.acls());
        let mut paths = Vec::new();
        for guid in ["c8f31b9b-9c6d-4d0f-8d55-0e5d1c6f3a11", "d8f31b9b-9c6d-4d0f-8d55-0e5d1c6f3a11"] {
            let prefix = format!("/election/e/_c_{guid}-a-latch-");
            let (_, sequence) = session.client.create(&prefix, b"", &mode).await?;
            paths.push((prefix.clone(), format!("{prefix}{sequence}")));
        }
        session.write_mark().await?;
        let _hold = session.own_records.hold(paths[0].0.as_str().into())?;
        session.clone().remove_stale_records().await;
        let left = session.client.list_children("/election/e").await?;
        assert_eq!(left.len(), 1, "{left:?}");
        assert!(paths[0].1.ends_with(&left[0]), "{left:?}");
        assert!(session.client.check_stat(&session.mark).await?.is_some(), "the mark is not stale");
        Ok(())
    }

    /// After a change of servers a deletion may be lost.
    #[tokio::test(flavor = "multi_thread")]
    async fn stale_records_are_removed_after_a_reconnect() -> anyhow::Result<()> {
        if !need::has(Tool::ZooKeeper) {
            return Ok(());
        }
        let server = Zk::single().await?;
        let proxy = Proxy::to(&server.endpoints()[0]).await?;
        let coordinator = crate::connect(&format!("zk://{}?ttl=20s", proxy.endpoint())).await?;
        let leadership = coordinator.elector("e")?.campaign(Candidate::new("held")?).await?;
        let session = coordinator.shared().sessions.get().context("no session")?;
        let stale = "/election/e/_c_c8f31b9b-9c6d-4d0f-8d55-0e5d1c6f3a11-stray-latch-";
        let mode = zk::CreateMode::EphemeralSequential.with_acls(session.acls());
        session.client.create(stale, b"", &mode).await?;
        let admin = server.admin().await?;
        anyhow::ensure!(admin.records("/election/e").await?.len() == 2);

        proxy.cut().await?;
        proxy.heal().await?;
        let left = testkit::until("the end of the stale record", Duration::from_secs(30), || async {
            let records = admin.records("/election/e").await?;
            Ok((records.len() < 2).then_some(records))
        });
        let left = left.await?;
        let held = left.first().context("the record that is held is gone, too")?;
        anyhow::ensure!(held.key.contains("-held-"), "{held:?}");
        leadership.check()?;
        Ok(())
    }
}
