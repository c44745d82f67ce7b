//! Runs every conformance test with many seeds. Faults are spaced out, because most of the tests require that
//! the faults cost no session or leadership.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use election_conformance::{Fixture, Law, Needs, conformance_tests};
use election_core::backend::Mutex;
use election_core::session_file::SessionFile;
use election_core::{Coordinator, ElectionName, FencingToken};
use tokio::time::sleep;

use super::world::{Cells, Paused, Process, TTL, World, paused, random_faults, seeds};
use crate::cells::{ElectionCell, SessionCell, encode};

// The simulated store has no watches that could leak, and no other process can reach it after a restart.
conformance_tests!(run = on_many_seeds, without = [leaks, restart]);

fn on_many_seeds(_: Needs, law: Law) {
    for seed in seeds() {
        paused(async {
            let world = World::of_seed(seed);
            // The conformance tests expect a store that has been used before, so run one election first.
            let first = world.process().await;
            first.campaign("first").await.unwrap().unwrap().resign().await.unwrap();
            first.coordinator.close().await.unwrap();
            law(&Faulty { world, seed: (seed << 32).into(), snapshot: Mutex::default() }).await;
        });
    }
}

struct Faulty {
    world: World,
    seed: AtomicU64,
    /// The cells that a store that loses data reverts to after a restart.
    snapshot: Mutex<Cells>,
}

impl Faulty {
    async fn start(&self, file: Option<SessionFile>) -> Box<dyn election_conformance::Process> {
        *self.snapshot.lock() = self.world.0.lock().cells.clone();
        let link = self.world.link();
        link.set_faults(random_faults(self.seed.fetch_add(1, Ordering::Relaxed), TTL / 100, TTL / 16));
        let mut config = link.config();
        config.session.file = file;
        Box::new(Process::start(config, link).await)
    }

    fn read(&self, election: &ElectionName) -> ElectionCell {
        let state = self.world.0.lock();
        let value = state.cells.get(&format!("election.{election}")).map(|cell| cell.value.clone());
        let mut cell = ElectionCell::decode("", value, &state.generation.map(|it| it.to_string())).unwrap();
        cell.queue.retain(|entry| state.cells.contains_key(&entry.session.key()));
        cell
    }

    fn edit(&self, election: &ElectionName, change: impl FnOnce(&mut ElectionCell)) {
        let mut cell = self.read(election);
        change(&mut cell);
        self.world.0.lock().put(&format!("election.{election}"), cell.encode());
    }
}

#[async_trait]
impl Fixture for Faulty {
    async fn process(&self) -> Box<dyn election_conformance::Process> {
        self.start(None).await
    }

    async fn process_with_session_file(&self, path: &Path) -> Box<dyn election_conformance::Process> {
        self.start(Some(SessionFile::new(path, "").unwrap())).await
    }

    async fn revoker(&self) -> election_core::backend::Revoker {
        election_core::backend::Revoker::new(Paused(self.world.link().config())).await.unwrap()
    }

    fn ttl(&self) -> Duration {
        TTL
    }

    /// Allows for one poll, and for the timeouts of lost requests, in addition to the TTL.
    fn failover_bound(&self) -> Duration {
        TTL * 3 / 2
    }

    async fn records(&self, election: &ElectionName) -> usize {
        self.read(election).queue.len()
    }

    async fn delete_record(&self, election: &ElectionName, token: FencingToken) {
        self.edit(election, |cell| assert_eq!(cell.queue.remove(0).token, Some(token.get())));
    }

    async fn delete_last_record(&self, election: &ElectionName) {
        // Let the join finish. A candidate that has not received the response to its join would rightly join
        // again.
        sleep(TTL / 4).await;
        self.edit(election, |cell| drop(cell.queue.pop()));
    }

    /// Writes an empty cell instead of deleting it. On this store, any delayed swap would succeed after a
    /// deletion.
    async fn remove_election(&self, election: &ElectionName) {
        self.edit(election, |cell| *cell = ElectionCell::default());
    }

    async fn stop_service(&self) {
        self.world.0.lock().is_down = true;
    }

    async fn start_service(&self) {
        let mut state = self.world.0.lock();
        state.is_down = false;
        if state.generation.is_some() {
            state.forget(self.snapshot.lock().clone());
        }
    }
}

#[async_trait]
impl election_conformance::Process for Process {
    fn coordinator(&self) -> &Coordinator {
        &self.coordinator
    }

    fn sever(&self) {
        self.link.is_up.send_replace(false);
    }

    async fn heal(&self) {
        self.link.is_up.send_replace(true);
    }

    fn crash(&self) {
        self.sever();
    }

    /// Marks the session as ended, and waits for its owner to delete the cell. Deleting the cell here would
    /// not work, because the next renewal would recreate it.
    async fn expire(&self) {
        while self.coordinator.session_id().is_none() {
            sleep(TTL / 100).await;
        }
        let key = format!("session.{}", self.coordinator.session_id().unwrap());
        let state = &self.link.world.0;
        state.lock().put(&key, encode(&SessionCell { renewals: 0, ended: true }));
        while state.lock().cells.contains_key(&key) {
            sleep(TTL / 100).await;
        }
    }
}
