//! [`World`]: an in-memory store that behaves as badly as the contract allows, and the processes that use it.
//!
//! A version is a hash of the value, and a swap succeeds on a cell that has been deleted.

use std::collections::BTreeMap;
use std::future::pending;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use election_core::backend::{BackendConfig, Mutex};
use election_core::clock::{Clock, TokioClock};
use election_core::{Candidate, Coordinator, Leadership, Result};
use futures::stream::{self, BoxStream, StreamExt};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinHandle, yield_now};
use tokio::time::{Instant, sleep};

use crate::config::Settings;
use crate::{Cell, Change, Config, Driver, Store, StoreError, Version};

pub(super) const TTL: Duration = Duration::from_secs(4);

/// Returns `STORE_SEEDS` seeds, starting at `STORE_SEED`. A seed determines the kind of store and its faults,
/// but not the backend's jitter, which stays random.
pub(super) fn seeds() -> Range<u64> {
    let number =
        |name, default| std::env::var(name).map_or(default, |value| value.parse().expect("a number"));
    let first = number("STORE_SEED", 0);
    first..first + number("STORE_SEEDS", 3)
}

pub(super) fn paused<T>(test: impl Future<Output = T>) -> T {
    Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(test)
}

/// Settings that run the backend on the test's own runtime and paused clock.
pub(super) struct Paused(pub(super) Config);

impl BackendConfig for Paused {
    type Backend = Driver<Self>;
}

impl Settings for Paused {
    const BACKEND: &'static str = "store";

    async fn into_config(self) -> Result<Config> {
        Ok(self.0)
    }

    fn runtime() -> Result<Handle> {
        Ok(Handle::current())
    }

    fn clock() -> Arc<dyn Clock> {
        Arc::new(TokioClock::new())
    }
}

pub(super) type Cells = BTreeMap<String, Cell>;

#[derive(Clone, Default)]
pub(super) struct World(pub(super) Arc<Mutex<State>>);

#[derive(Default)]
pub(super) struct State {
    pub(super) cells: Cells,
    pub(super) generation: Option<u32>,
    pub(super) has_hints: bool,
    pub(super) is_down: bool,
    listeners: Vec<(Option<u32>, mpsc::UnboundedSender<Change>)>,
}

impl State {
    pub(super) fn put(&mut self, key: &str, value: Vec<u8>) -> Version {
        let mut hasher = DefaultHasher::new();
        // Hash only the start of the value, which contains the nonce. Hashing megabytes would be slow.
        value[..value.len().min(256)].hash(&mut hasher);
        let version = Version::new(hasher.finish());
        let mut change = Change::new(key, Some(version.clone()));
        if let Some(old) = self.cells.get(key).filter(|_| value.len() < 512) {
            change = change.with_value(old.version.clone(), value.clone());
        }
        self.cells.insert(key.into(), Cell { value, version: version.clone() });
        self.hint(&change);
        version
    }

    pub(super) fn remove(&mut self, key: &str) {
        self.cells.remove(key);
        self.hint(&Change::new(key, None));
    }

    /// Starts a new generation with these cells.
    pub(super) fn forget(&mut self, snapshot: Cells) {
        self.generation = Some(self.generation.expect("a store that can forget") + 1);
        self.cells = snapshot;
    }

    fn hint(&mut self, change: &Change) {
        if self.has_hints {
            self.listeners
                .retain(|(of, listener)| *of == self.generation && listener.send(change.clone()).is_ok());
        }
    }
}

impl World {
    pub(super) fn new(forgets: bool, has_hints: bool) -> Self {
        Self(Arc::new(Mutex::new(State { generation: forgets.then_some(0), has_hints, ..State::default() })))
    }

    pub(super) fn of_seed(seed: u64) -> Self {
        println!("STORE_SEED={seed}");
        Self::new(seed % 2 == 1, !seed.is_multiple_of(3))
    }

    pub(super) fn link(&self) -> Arc<Link> {
        Arc::new(Link {
            world: self.clone(),
            is_up: watch::Sender::new(true),
            faults: Mutex::new(Box::new(|_| Fault::None)),
            requests: Mutex::default(),
        })
    }

    pub(super) async fn process(&self) -> Process {
        let link = self.link();
        Process::start(link.config(), link).await
    }
}

pub(super) struct Process {
    pub(super) link: Arc<Link>,
    pub(super) coordinator: Coordinator,
}

impl Process {
    pub(super) async fn start(config: Config, link: Arc<Link>) -> Self {
        Self { link, coordinator: Coordinator::connect(Paused(config)).await.unwrap() }
    }

    pub(super) fn campaign(&self, election: &str) -> JoinHandle<Result<Leadership>> {
        let elector = self.coordinator.elector(election).unwrap();
        tokio::spawn(async move { elector.campaign(Candidate::new("c")?).await })
    }
}

/// What happens to a request.
#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    None,
    /// The request is delayed by the first duration, and its response by the second.
    Slow(Duration, Duration),
    /// The request fails immediately, but still reaches the store after this delay.
    Late(Duration),
    /// The request reaches the store twice, this far apart. The client gets the second response.
    Twice(Duration),
    Refused,
    /// The request never reaches the store, and the client gets no error.
    Lost,
    /// The request reaches the store, but the client gets neither a response nor an error.
    Unanswered,
}

/// Chooses the fault for a request such as `swap election.e`.
type Faults = Box<dyn FnMut(&str) -> Fault + Send>;

/// Returns a generator that injects a random fault into one request in five. Delays are at most `delay`.
/// After each fault there is none for `rest`, or for ten times as long if the fault causes a timeout.
pub(super) fn random_faults(seed: u64, delay: Duration, rest: Duration) -> impl FnMut(&str) -> Fault + Send {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut next = Instant::now();
    move |_| {
        if Instant::now() < next || random.random_ratio(4, 5) {
            return Fault::None;
        }
        // Favour short delays, which are the most likely to race with the retry of the request.
        let mut up_to = |limit: Duration| limit.mul_f64(random.random::<f64>().powi(4));
        let slow = Fault::Slow(up_to(delay), up_to(delay));
        let (late, twice) = (Fault::Late(up_to(TTL * 2)), Fault::Twice(up_to(delay)));
        let faults = [
            Fault::Lost,
            Fault::Unanswered,
            Fault::Refused,
            slow,
            slow,
            late,
            late,
            late,
            twice,
            twice,
            twice,
        ];
        let choice = random.random_range(0..faults.len());
        next = Instant::now() + if choice < 2 { rest * 10 } else { rest };
        faults[choice]
    }
}

/// The network between one process and the store.
pub(super) struct Link {
    pub(super) world: World,
    /// While the link is down, requests and responses are held back.
    pub(super) is_up: watch::Sender<bool>,
    faults: Mutex<Faults>,
    pub(super) requests: Mutex<usize>,
}

impl Link {
    pub(super) fn config(self: &Arc<Self>) -> Config {
        let link = self.clone();
        let mut config = Config::new(move || link.clone().open());
        (config.session.ttl, config.session.timeout, config.max_ttl) = (TTL, TTL / 4, TTL);
        (config.session.lock_dir, config.session.accept_data_loss) = (None, true);
        config
    }

    pub(super) fn set_faults(&self, faults: impl FnMut(&str) -> Fault + Send + 'static) {
        *self.faults.lock() = Box::new(faults);
    }

    pub(super) async fn open(self: Arc<Self>) -> Result<Memory, StoreError> {
        let generation = self.send("open", |state| state.generation).await?;
        Ok(Memory { link: self, generation })
    }

    async fn travel(&self, time: Duration) {
        if time.is_zero() {
            yield_now().await
        } else {
            sleep(time).await
        }
        let _ = self.is_up.subscribe().wait_for(|is_up| *is_up).await;
    }

    async fn send<T: Send + 'static>(
        self: &Arc<Self>,
        name: &str,
        request: impl Fn(&mut State) -> T + Send + Sync + 'static,
    ) -> Result<T, StoreError> {
        *self.requests.lock() += 1;
        let fault = self.faults.lock()(name);
        let (there, back) = match fault {
            Fault::Refused => return Err("refused".into()),
            Fault::Lost => return pending().await,
            Fault::Slow(there, back) => (there, back),
            Fault::Late(there) => (there, Duration::ZERO),
            _ => (Duration::ZERO, Duration::ZERO),
        };
        let (link, (sender, answer)) = (self.clone(), oneshot::channel());
        // Spawn a task, because a request that has been sent cannot be cancelled.
        tokio::spawn(async move {
            let serve = || {
                let mut state = link.world.0.lock();
                if state.is_down { Err("the store is down".into()) } else { Ok(request(&mut state)) }
            };
            link.travel(there).await;
            if let Fault::Twice(apart) = fault {
                let _ = serve();
                link.travel(apart).await;
            }
            let served = serve();
            link.travel(back).await;
            let _ = sender.send(served);
        });
        match fault {
            Fault::Late(_) => Err("connection reset".into()),
            Fault::Unanswered => pending().await,
            _ => answer.await?,
        }
    }
}

pub(super) struct Memory {
    link: Arc<Link>,
    generation: Option<u32>,
}

impl Memory {
    async fn send<T: Send + 'static>(
        &self,
        method: &str,
        key: &str,
        request: impl Fn(&mut State, &str) -> T + Send + Sync + 'static,
    ) -> Result<T, StoreError> {
        let (name, key, generation) = (format!("{method} {key}"), key.to_owned(), self.generation);
        let answer = self
            .link
            .send(&name, move |state| (state.generation == generation).then(|| request(state, &key)));
        Ok(answer.await?.ok_or("another generation")?)
    }
}

#[async_trait]
impl Store for Memory {
    async fn get(&self, key: &str) -> Result<Option<Cell>, StoreError> {
        self.send("get", key, |state, key| state.cells.get(key).cloned()).await
    }

    async fn swap(
        &self,
        key: &str,
        expected: Option<&Version>,
        value: Vec<u8>,
    ) -> Result<Option<Version>, StoreError> {
        let expected = expected.cloned();
        let swap = move |state: &mut State, key: &str| {
            let fits = state.cells.get(key).is_none_or(|cell| Some(&cell.version) == expected.as_ref());
            fits.then(|| state.put(key, value.clone()))
        };
        self.send("swap", key, swap).await
    }

    async fn list(&self) -> Result<Vec<(String, Version)>, StoreError> {
        self.send("list", "", |state, _| {
            state.cells.iter().map(|(key, cell)| (key.clone(), cell.version.clone())).collect()
        })
        .await
    }

    async fn delete(&self, key: &str) -> Result<(), StoreError> {
        self.send("delete", key, State::remove).await
    }

    fn generation(&self) -> Option<String> {
        self.generation.map(|generation| generation.to_string())
    }

    fn changes(&mut self) -> BoxStream<'static, Change> {
        let (listener, mut changes) = mpsc::unbounded_channel();
        self.link.world.0.lock().listeners.push((self.generation, listener));
        let link = self.link.clone();
        let arrives = move |_: &Change| {
            std::future::ready(*link.is_up.borrow() && matches!(link.faults.lock()("hint"), Fault::None))
        };
        stream::poll_fn(move |context| changes.poll_recv(context)).filter(arrives).boxed()
    }
}
