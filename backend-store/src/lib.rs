//! Leader election on any store that supports compare-and-swap: Redis, an object store, or a custom
//! [`Store`].
//!
//! | concept | representation in the store |
//! | --- | --- |
//! | session | the cell `session.ID`, which each renewal rewrites |
//! | election | the cell `election.NAME`: the queue, the last token and the checkpoint |
//! | record | an entry of that queue, which names its session |
//! | fencing token | the wall clock in microseconds, and always more than the last token |
//! | epoch (the time between two losses of data) | a [generation](Store::generation) of a store that can lose data, recorded in the cell `meta` |
//!
//! A *cell* is a key with a value and a version. The protocol does not depend on the store's clock, and no
//! key expires. `PROTOCOL.md` in this crate describes the protocol, and explains why it is safe.
//!
//! # Limits
//! - An election's cell holds at most [`MAX_CELL_BYTES`], and each candidate takes the size of its value plus
//!   1 KiB. Every change rewrites the whole cell, so keep the values small.
//! - An election's cell is never deleted, and every poll lists all cells. Do not create an election for each
//!   request or customer.
//! - A process that only observes has a session too, and needs the same permissions as a candidate.
//! - A leader that saves its checkpoint continuously is throttled for about a quarter of the time, so that
//!   other candidates can join.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod backend;
mod campaign;
mod cells;
mod check;
mod config;
mod connection;
mod election;
mod error;
mod meta;
#[cfg(feature = "object-store")]
mod objects;
mod observe;
mod poller;
#[cfg(feature = "redis")]
pub mod redis;
#[cfg(feature = "s3")]
pub mod s3;
mod session;
mod store;
#[cfg(test)]
mod tests;
mod timers;
#[cfg(any(feature = "redis", feature = "s3"))]
mod tls;

pub use async_trait::async_trait;
pub use backend::Driver;
pub use cells::MAX_CELL_BYTES;
pub use check::check;
pub use config::Config;
pub use error::StoreError;
#[cfg(feature = "object-store")]
pub use objects::Objects;
pub use store::{Cell, Change, Store, Version};
