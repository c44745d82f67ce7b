//! [`Election`]: this process's cached view of one election's Lease, and the compare-and-swap that changes it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use election_core::clock::{Instant, RawInstant};
use election_core::{Backoff, Checkpoint, Result, Timing, backend};
use futures::{StreamExt, stream};
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};

use crate::api::{Api, Selector, retry};
use crate::clock::sleep_until;
use crate::lease::{ElectionLease, Holder};
use crate::object::{Lease, ObjectMeta};
use crate::timers::Timers;

/// How many Leases are renewed or released at a time. Each request in flight takes a connection.
const IN_FLIGHT: usize = 16;
/// A write counts as slow if it takes at least the TTL divided by this number.
const SLOW_WRITES_PER_TTL: u32 = 16;
/// The longest backoff after a write has conflicted with a checkpoint save. The retry must fit into the pause that
/// the leader leaves between bursts of saves.
pub(crate) const MAX_BACKOFF_AFTER_SAVE: Duration = Duration::from_millis(100);

/// The newest known state of a Lease, and the timers that follow from its history. All instants are on this
/// process's clock.
#[derive(Debug, Clone)]
pub(crate) struct View {
    pub(crate) lease: Arc<ElectionLease>,
    /// When the holder's leadership has certainly ended, unless the holder renews the Lease.
    ///
    /// The timer starts when we *received* the first message that showed the holder's last renewal. The holder's own
    /// timer starts before it sent that renewal, so the holder's deadline is always earlier.
    pub(crate) expires: RawInstant,
    /// Until when the holder counts as confirmed alive. We do not know exactly when the holder last renewed,
    /// so we assume an early time: the arrival of the last response or watch event before the one that showed
    /// the renewal. This instant is one TTL after that time.
    pub(crate) confirmed_until: RawInstant,
    /// If the Lease was deleted or replaced, the time at which its former holder's leadership has certainly
    /// ended. This process neither joins nor leads before then.
    pub(crate) not_before: RawInstant,
    /// A deleted or replaced version of the Lease, whose checkpoint the current version lacks.
    lost: Option<Arc<ElectionLease>>,
    /// The version in which we first saw this holder.
    pub(crate) holder_since: u64,
    /// The revision of the cluster at which `lease` was current, or 0 before the first message.
    revision: u64,
    received: RawInstant,
}

impl View {
    /// Returns whether the holder is absent or has expired. If so, the first waiting candidate may become the
    /// holder with a write that replaces this version.
    pub(crate) fn is_free(&self) -> bool {
        self.lease.holder.is_none() || RawInstant::now() >= self.expires
    }

    /// Returns the checkpoint, even if it was lost and has yet to be restored.
    pub(crate) fn checkpoint(&self) -> Result<Checkpoint> {
        self.restored().checkpoint()
    }

    /// Returns whether the Lease has a checkpoint, or has lost one.
    pub(crate) fn has_checkpoint(&self) -> bool {
        self.lease.has_checkpoint() || self.lost.is_some()
    }

    /// Returns a copy of the Lease, with any lost checkpoint put back.
    fn restored(&self) -> ElectionLease {
        let mut lease = ElectionLease::clone(&self.lease);
        self.lost.iter().for_each(|lost| lease.restore_checkpoint(lost));
        lease
    }
}

/// The result of an update: the value that the change returned, and an instant before the committed write was
/// sent. `None` if there was nothing to change.
pub(crate) type Written<T> = Option<(T, Instant)>;

pub(crate) struct Election {
    /// The name of the Lease.
    pub(crate) name: String,
    pub(crate) waiters: backend::Mutex<Timers>,
    api: Api,
    timing: Timing,
    view: watch::Sender<View>,
    /// Serialises this process's writes, so that they do not conflict with each other.
    turn: Mutex<()>,
    /// Held during a renewal. A renewal does not wait for `turn`, and no other write starts while it runs.
    renewing: Mutex<()>,
    /// The version that the last write tried to replace. While this version is current, that write may still take
    /// effect.
    attempted: AtomicU64,
    /// Whether the view is probably out of date, so that the next write should begin with a read.
    is_stale: AtomicBool,
}

impl Election {
    pub(crate) fn new(name: String, api: Api, timing: Timing) -> Arc<Self> {
        let never = RawInstant::from_nanos(0);
        let view = View {
            lease: Arc::default(),
            expires: never,
            confirmed_until: never,
            not_before: never,
            lost: None,
            holder_since: 0,
            revision: 0,
            received: never,
        };
        Arc::new(Self {
            name,
            waiters: backend::Mutex::default(),
            api,
            timing,
            view: watch::Sender::new(view),
            turn: Mutex::default(),
            renewing: Mutex::default(),
            attempted: 0.into(),
            is_stale: true.into(),
        })
    }

    pub(crate) fn view(&self) -> View {
        self.view.borrow().clone()
    }

    /// Returns a receiver that is notified of each new version.
    pub(crate) fn views(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    /// Makes the next write begin with a read, unless the view is updated first. The timers keep running.
    pub(crate) fn mark_stale(&self) {
        self.is_stale.store(true, Ordering::SeqCst);
    }

    /// Keeps this process from restoring a checkpoint that was lost with its Lease.
    pub(crate) fn forget_lost_checkpoint(&self) {
        self.view.send_modify(|view| view.lost = None);
    }

    /// Updates the view with the Lease at `revision`, unless the view is already as recent.
    ///
    /// `read_sent` is the send time of a linearizable read. A read sent after the view's last update is accepted even
    /// with a lower revision, because restoring a cluster from a backup lowers revisions.
    pub(crate) fn learn(
        &self,
        object: Option<Lease>,
        revision: u64,
        read_sent: Option<RawInstant>,
    ) -> Result<()> {
        let lease = object.map(ElectionLease::parse).transpose()?.unwrap_or_default();
        let now = RawInstant::now();
        self.view.send_if_modified(|view| {
            if revision <= view.revision && read_sent.is_none_or(|sent| sent <= view.received) {
                return false;
            }
            let previous = (view.revision > 0).then_some(view.received);
            (view.revision, view.received) = (revision, now);
            let old = &view.lease;
            if (old.uid(), old.version) == (lease.uid(), lease.version) {
                return false;
            }
            // Normally, candidates wait for the holder of a deleted Lease to expire. Skip that wait for a
            // temporary Lease, such as the lock of a leadership transfer. Such a Lease protects no work, and
            // is deleted routinely: we may just have missed the version in which its holder resigned.
            if !lease.descends_from(old) && old.holder.is_some() && !old.is_temporary() {
                // The Lease was deleted or replaced. Its holder may have renewed just before, and may not know yet.
                view.not_before = view.not_before.max(now + self.expiry_wait(old));
            }
            if !lease.descends_from(old) && view.lost.is_none() {
                view.lost = Some(old.clone());
            }
            view.lost.take_if(|lost| !lease.lacks_checkpoint_of(lost));
            if !old.has_same_renewal(&lease) {
                view.expires = now + self.expiry_wait(&lease);
                view.confirmed_until = previous.map_or(now, |previous| previous + self.expiry_wait(&lease));
            }
            if !matches!(lease.holder, Some(Holder::Foreign(_))) || old.holder != lease.holder {
                view.holder_since = lease.version;
            }
            view.lease = Arc::new(lease);
            true
        });
        self.is_stale.store(false, Ordering::SeqCst);
        Ok(())
    }

    /// Brings the view up to date with a linearizable read.
    pub(crate) async fn read(&self) -> Result<()> {
        self.read_through(&self.api).await
    }

    /// Applies `change` to the Lease and writes the result, unless `change` returns `None`. After a conflict,
    /// `change` is applied again to the newer version, so it must allow for an earlier attempt having taken effect.
    ///
    /// A lost checkpoint is restored even if `change` returns `None`. On success, no earlier write of this process
    /// can still take effect.
    pub(crate) async fn update<T>(
        &self,
        mut change: impl FnMut(&mut ElectionLease, &View) -> Result<Option<T>>,
    ) -> Result<Written<T>> {
        let mut turn = self.turn.lock().await;
        let mut backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(250));
        let mut after_save = Backoff::new(Duration::from_millis(2), MAX_BACKOFF_AFTER_SAVE);
        let mut before = self.view().lease;
        for conflicts in 0.. {
            // Back off, because many processes that retry immediately would starve the holder's renewals.
            if conflicts > 2 {
                let has_lost_to_save = !self.view().lease.has_same_checkpoint(&before);
                sleep(if has_lost_to_save { after_save.next_delay() } else { backoff.next_delay() }).await;
            }
            before = self.view().lease;
            drop(self.renewing.lock().await);
            let slow = RawInstant::now() + self.timing.ttl / SLOW_WRITES_PER_TTL;
            let mut is_urgent = true;
            let mut change = |lease: &mut ElectionLease, view: &View| {
                change(lease, view).inspect(|_| is_urgent = !lease.has_same_renewal(&view.lease))
            };
            if let Some(written) = self.attempt(&self.api, &mut change).await? {
                return Ok(written);
            }
            if !is_urgent && RawInstant::now() >= slow {
                // Release the lock while waiting, because a resignation may need it.
                drop(turn);
                self.give_way().await;
                turn = self.turn.lock().await;
            }
        }
        Ok(None)
    }

    /// Deletes a temporary Lease, such as the lock of a leadership transfer, if it is unused. A Lease is
    /// unused if its queue is empty and it has no live holder. A holder that had expired by `read_sent` is
    /// not live.
    ///
    /// Errors are ignored: an observer may lack the permission, and the election's next candidate deletes the Lease.
    pub(crate) async fn delete_if_unused(&self, read_sent: Option<RawInstant>) {
        let View { lease, expires, .. } = self.view();
        let is_free = lease.holder.is_none() || read_sent.is_some_and(|sent| sent >= expires);
        if lease.is_temporary() && is_free && lease.queue.is_empty() {
            let _ = self.api.delete_version(&self.name, lease.version).await;
        }
    }

    /// Renews the Lease if `is_ours` returns `true` for it. Returns an instant before the committed renewal was sent.
    pub(crate) async fn renew(&self, is_ours: impl Fn(&ElectionLease) -> bool) -> Result<Option<Instant>> {
        let _renewing = self.renewing.lock().await;
        let api = self.api.with_timeout(self.timing.attempt_timeout);
        let mut renew = |lease: &mut ElectionLease, _: &View| Ok(is_ours(lease).then(|| lease.renew()));
        loop {
            if let Some(written) = self.attempt(&api, &mut renew).await? {
                return Ok(written.map(|((), sent)| sent));
            }
        }
    }

    /// Makes one compare-and-swap attempt on the version in the view. Returns `None` if the view has changed and the
    /// caller should retry.
    async fn attempt<T>(
        &self,
        api: &Api,
        change: &mut impl FnMut(&mut ElectionLease, &View) -> Result<Option<T>>,
    ) -> Result<Option<Written<T>>> {
        if self.is_stale.load(Ordering::SeqCst) {
            self.read_through(api).await?;
        }
        let view = self.view();
        view.lease.check_format()?;
        let mut lease = view.restored();
        let version = lease.version;
        let exists = lease.uid().is_some();
        let changed = change(&mut lease, &view)?;
        // An earlier write that got no response may still be applied. In that case, write even if nothing has
        // changed: the new version makes that write's compare-and-swap fail.
        let is_in_doubt = exists && self.attempted.load(Ordering::SeqCst) == version;
        if changed.is_none() && !is_in_doubt && view.lost.is_none() {
            return Ok(Some(None));
        }
        // Renewals, takeovers and resignations are urgent. All other writes change only annotations.
        let is_urgent = !lease.has_same_renewal(&view.lease);
        let sent = Instant::now();
        let slow = RawInstant::now() + self.timing.ttl / SLOW_WRITES_PER_TTL;
        let stored = if exists {
            self.attempted.store(version, Ordering::SeqCst);
            tokio::select! {
                biased;
                stored = api.replace(lease.into_object()) => stored?,
                // Another write has replaced this version, so ours is certain to conflict. Retry without waiting for
                // the response, to get ahead of the writers that do wait.
                () = self.overtaken(&view.lease, slow), if is_urgent => None,
            }
        } else {
            // Create the Lease without a holder. A leader's token is the `resourceVersion` that its write
            // replaces, and a create replaces none, so electing a leader takes a second write.
            let annotations = view.restored().into_annotations();
            let metadata = ObjectMeta { name: self.name.clone(), annotations, ..ObjectMeta::default() };
            api.create(&Lease { metadata, spec: None }).await?
        };
        let Some(stored) = stored else {
            if self.view().lease.version == version {
                self.read_through(api).await?;
            }
            return Ok(None);
        };
        let revision = crate::api::revision(stored.metadata.resource_version.as_deref())?;
        self.learn(Some(stored), revision, None)?;
        Ok(exists.then(|| changed.map(|changed| (changed, sent))))
    }

    /// Waits until the instant `slow`, and then until another write has replaced the version `lease`. Only a
    /// write that changes just annotations counts, such as a join or a checkpoint save.
    async fn overtaken(&self, lease: &ElectionLease, slow: RawInstant) {
        sleep_until(slow).await;
        let is_overtaken =
            |view: &View| view.lease.version != lease.version && view.lease.has_same_renewal(lease);
        // Cannot fail: `self` owns the sender.
        drop(self.views().wait_for(is_overtaken).await);
    }

    /// Waits for the holder's next renewal. Otherwise a series of slow writes from different processes could make
    /// every renewal conflict.
    async fn give_way(&self) {
        let before = self.view();
        let mut views = self.views();
        let renewed = views.wait_for(|view| view.is_free() || !view.lease.has_same_renewal(&before.lease));
        drop(timeout(self.timing.ttl / 2, renewed).await);
    }

    async fn read_through(&self, api: &Api) -> Result<()> {
        let sent = RawInstant::now();
        let (mut leases, revision) = api.list(Selector::Name(&self.name)).await?;
        self.learn(leases.pop(), revision, Some(sent))
    }

    /// Returns how long to wait for a holder to expire: its TTL, plus an allowance in case its clock runs slower
    /// than ours.
    pub(crate) fn expiry_wait(&self, lease: &ElectionLease) -> Duration {
        backend::pad_for_drift(lease.ttl().unwrap_or(self.timing.ttl), self.timing.drift)
    }
}

/// Removes all records of a session from these elections, each in one write that also names the next holder.
pub(crate) async fn remove_records(api: &Api, session: &str, elections: Vec<Arc<Election>>) -> Result<()> {
    let remove = |election: Arc<Election>| async move {
        let removed =
            election.update(|lease, _| Ok(lease.remove(|one| one.session == session).then_some(())));
        removed.await?;
        election.delete_if_unused(None).await;
        Ok(())
    };
    // All elections share one retry period, so the time to fail does not grow with their number.
    retry(api.timeout).run(|| all(elections.clone(), remove)).await
}

/// Runs a request for each item, a few at a time, until one fails.
pub(crate) async fn all<T, F: Future<Output = Result<()>>>(
    items: Vec<T>,
    request: impl FnMut(T) -> F,
) -> Result<()> {
    let requests: Vec<F> = items.into_iter().map(request).collect();
    let mut outcomes = stream::iter(requests).buffer_unordered(IN_FLIGHT);
    while let Some(outcome) = outcomes.next().await {
        outcome?;
    }
    Ok(())
}
