//! [`Sink`]: a fenced resource that only the leader may write to, behind a slow link.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use election_core::fencing::{Fenced, MemoryFence};
use election_core::{ElectionName, FencingToken};
use history::checker::SinkRow;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;

use crate::net::MILLI;

/// A leader's request.
struct Request {
    election: ElectionName,
    token: FencingToken,
    /// The unit of work to record as done; `None` asks for the next one.
    unit: Option<u64>,
    writer: String,
    answer: oneshot::Sender<Answer>,
}

/// The number of the next unit of work, or of the one just written; `Err` if the fence refused the token.
pub(crate) type Answer = Result<u64, ()>;

#[derive(Default)]
struct Table {
    fence: MemoryFence,
    rows: Vec<SinkRow>,
    /// The highest token accepted.
    highest: u64,
    violations: Vec<String>,
}

struct Inner {
    rng: StdRng,
    tables: BTreeMap<String, Table>,
    /// Requests, by arrival time and then by sequence number.
    in_flight: BTreeMap<(u64, u64), Request>,
    /// Responses, by arrival time.
    answers: BTreeMap<(u64, u64), (oneshot::Sender<Answer>, Answer)>,
    sent: u64,
    fenced: usize,
}

/// The sink. Clones share it.
#[derive(Clone)]
pub(crate) struct Sink(Arc<Mutex<Inner>>);

impl Sink {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            rng: StdRng::seed_from_u64(seed),
            tables: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            answers: BTreeMap::new(),
            sent: 0,
            fenced: 0,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request. It arrives even if the sender dies: a request in flight cannot be recalled.
    pub(crate) fn send(
        &self,
        now: u64,
        election: &ElectionName,
        token: FencingToken,
        unit: Option<u64>,
        writer: &str,
    ) -> oneshot::Receiver<Answer> {
        let (answer, receiver) = oneshot::channel();
        let mut inner = self.lock();
        inner.sent += 1;
        let key = (now + inner.delay(), inner.sent);
        let (election, writer) = (election.clone(), writer.to_owned());
        inner.in_flight.insert(key, Request { election, token, unit, writer, answer });
        receiver
    }

    /// Serves the requests and delivers the responses that are due by `now`.
    pub(crate) fn work(&self, now: u64) {
        let mut inner = self.lock();
        while let Some(first) = inner.in_flight.first_entry().filter(|first| first.key().0 <= now) {
            let ((at, number), request) = first.remove_entry();
            let table = inner.tables.entry(request.election.as_str().to_owned()).or_default();
            let answer = table.serve(&request);
            inner.fenced += usize::from(answer.is_err());
            let due = at + inner.delay();
            inner.answers.insert((due, number), (request.answer, answer));
        }
        let mut due = Vec::new();
        while let Some(first) = inner.answers.first_entry().filter(|first| first.key().0 <= now) {
            due.push(first.remove());
        }
        drop(inner);
        for (sender, answer) in due {
            sender.send(answer).ok();
        }
    }

    /// How many requests the fence refused.
    pub(crate) fn fenced(&self) -> usize {
        self.lock().fenced
    }

    pub(crate) fn violations(&self) -> Vec<String> {
        self.lock().tables.values().flat_map(|table| table.violations.clone()).collect()
    }

    /// The accepted writes of an election, in order.
    pub(crate) fn rows(&self, election: &str) -> Vec<SinkRow> {
        self.lock().tables.get(election).map(|table| table.rows.clone()).unwrap_or_default()
    }
}

impl Inner {
    /// Usually short, sometimes longer than a session's TTL.
    fn delay(&mut self) -> u64 {
        let longest = if self.rng.random_bool(0.03) { 400 } else { 3 };
        self.rng.random_range(MILLI / 10..=longest * MILLI)
    }
}

impl Table {
    fn serve(&mut self, request: &Request) -> Answer {
        if let Err(error) = self.fence.check_token(&request.election, request.token) {
            debug_assert!(error.downcast_ref::<Fenced>().is_some());
            // Refusing a valid token is a defect too: the work would stop.
            if request.token.get() >= self.highest {
                let (token, highest) = (request.token, self.highest);
                self.violations
                    .push(format!("the fence refuses token {token}, and the highest is {highest}"));
            }
            return Err(());
        }
        self.highest = self.highest.max(request.token.get());
        let next = self.rows.iter().map(|row| row.unit).max().unwrap_or(0) + 1;
        let Some(unit) = request.unit else { return Ok(next) };
        let (token, writer) = (request.token.get(), request.writer.clone());
        self.rows.push(SinkRow { place: self.rows.len() as u64 + 1, unit, token, writer });
        Ok(unit)
    }
}
