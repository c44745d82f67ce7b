//! The conformance suite on the in-memory backend, in real time. Also an example of a fixture.
#![allow(missing_docs)]

use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use async_trait::async_trait;
use election_conformance::{Fixture, Needs, Process, conformance_tests};
use election_core::memory::Service;
use election_core::session_file::SessionFile;
use election_core::{Coordinator, ElectionName, FencingToken, memory};

/// The session TTL, multiplied by `TESTKIT_SLOW`. It is long enough that a busy two-core machine misses no renewal.
static TTL: LazyLock<Duration> = LazyLock::new(|| {
    let slow = std::env::var("TESTKIT_SLOW").ok().and_then(|times| times.parse().ok());
    Duration::from_millis(1500) * slow.unwrap_or(1)
});

struct Memory(Service);

/// Creates a new service for each conformance test, because an in-memory service is cheap.
async fn memory(_needs: Needs) -> Memory {
    Memory(Service::builder().ttl(*TTL).build().expect("a valid TTL"))
}

#[async_trait]
impl Fixture for Memory {
    async fn process(&self) -> Box<dyn Process> {
        let coordinator = self.0.connect();
        Box::new(MemoryProcess { coordinator })
    }

    async fn process_with_session_file(&self, path: &Path) -> Box<dyn Process> {
        let coordinator = self.0.connect_with_session_file(SessionFile::new(path, "").expect("a valid path"));
        Box::new(MemoryProcess { coordinator })
    }

    async fn revoker(&self) -> election_core::backend::Revoker {
        election_core::backend::Revoker::new(self.0.clone()).await.expect("a revoker")
    }

    fn ttl(&self) -> Duration {
        *TTL
    }

    fn failover_bound(&self) -> Duration {
        *TTL + Duration::from_millis(400)
    }

    async fn records(&self, election: &ElectionName) -> usize {
        self.0.records(election)
    }

    async fn watches(&self) -> usize {
        self.0.observers()
    }

    async fn delete_record(&self, election: &ElectionName, token: FencingToken) {
        assert!(self.0.delete_record(election, token), "no record of {election} has the token {token}");
    }

    async fn delete_last_record(&self, election: &ElectionName) {
        let last = self.0.tokens(election).pop().expect("a candidate waits");
        assert!(self.0.delete_record(election, last), "the last record of {election} has already gone");
    }

    async fn remove_election(&self, election: &ElectionName) {
        self.0.remove_election(election);
    }

    async fn stop_service(&self) {
        self.0.stop();
    }

    async fn start_service(&self) {
        self.0.start();
    }
}

struct MemoryProcess {
    coordinator: Coordinator,
}

#[async_trait]
impl Process for MemoryProcess {
    fn coordinator(&self) -> &Coordinator {
        &self.coordinator
    }

    fn sever(&self) {
        memory::sever(&self.coordinator);
    }

    async fn heal(&self) {
        memory::heal(&self.coordinator);
    }

    fn crash(&self) {
        // `memory::crash` would also end the process's leaderships at once, so the conformance tests could
        // not check their deadlines.
        memory::sever(&self.coordinator);
    }

    async fn expire(&self) {
        let expired = async {
            // Right after an expiry, the next session may not be open yet.
            while !memory::expire(&self.coordinator) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), expired).await.expect("there is no session to expire");
    }
}

// Lock files let another process end a session, but only this process can reach the service.
conformance_tests!(memory, without = [restart]);
