//! The conformance test suite for election backends. Each test checks one *law*: a property that every
//! backend must satisfy. There is one function per law and one module per topic.
//!
//! A law is an `async fn(&dyn Fixture)` that panics if the property is violated. A law waits for events with
//! a timeout instead of sleeping, and inspects the service directly through the [`Fixture`].
//!
//! The laws use these terms:
//!
//! - A *claim* is a successful `check` of a leadership: a moment at which a process believes that it leads.
//! - A *record* is a candidate's entry in the service, such as an etcd key or a ZooKeeper node.
//! - The *takeover bound* is the maximum failover time, as returned by [`Fixture::failover_bound`].
//!
//! # Testing a backend
//! Implement [`Fixture`] and [`Process`] for your coordination service, then generate one test per law:
//!
//! ```
//! use election_conformance::{Needs, conformance_tests};
//! # mod fixture {
//! #     use std::{sync::Arc, time::Duration};
//! #     use election_conformance::{Fixture, Process};
//! #     use election_core::*;
//! #     pub struct MyFixture;
//! #     #[async_trait::async_trait]
//! #     impl Fixture for MyFixture {
//! #         async fn process(&self) -> Box<dyn Process> { unimplemented!() }
//! #         fn ttl(&self) -> Duration { unimplemented!() }
//! #         fn failover_bound(&self) -> Duration { unimplemented!() }
//! #         async fn records(&self, _: &ElectionName) -> usize { unimplemented!() }
//! #         async fn delete_record(&self, _: &ElectionName, _: FencingToken) {}
//! #         async fn delete_last_record(&self, _: &ElectionName) {}
//! #         async fn remove_election(&self, _: &ElectionName) {}
//! #         async fn stop_service(&self) {}
//! #         async fn start_service(&self) {}
//! #     }
//! # }
//! # use fixture::MyFixture;
//!
//! async fn my_fixture(needs: Needs) -> MyFixture {
//!     match needs {
//!         Needs::Shared => MyFixture, // on a service shared with concurrent laws
//!         Needs::Alone => MyFixture,  // the same, with a TTL that is long enough under load
//!         Needs::Own => MyFixture,    // on a dedicated service
//!     }
//! }
//!
//! // A `#[test]` per law, except for the topics that need optional methods of `Fixture`.
//! conformance_tests!(my_fixture, without = [leaks, restart, session_file]);
//! # fn main() {}
//! ```

pub mod campaign;
pub mod cancel;
pub mod checkpoint;
pub mod close;
mod fixture;
mod helpers;
pub mod isolation;
pub mod lead;
pub mod leaks;
pub mod linger;
pub mod list_candidates;
pub mod listing;
pub mod load;
pub mod loss;
pub mod observe;
pub mod outage;
pub mod partition;
pub mod resign;
pub mod restart;
mod safety;
pub mod session;
pub mod session_file;
pub mod shards;
mod stalls;
mod suite;
pub mod takeover;
#[cfg(test)]
mod tests;
pub mod tokens;
pub mod values;
pub mod worker;
pub mod yielding;

pub use fixture::{Fixture, Needs, Process};
pub use helpers::large;
pub use safety::assert_lost;
pub use stalls::{Stalls, assert_not_expired};
pub use suite::{Law, run};
