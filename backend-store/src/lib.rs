//! Leader election on any store that can compare and swap: Redis, an object store, or a [`Store`] of your own.
//!
//! | our word | in the store |
//! | --- | --- |
//! | session | the cell `session.ID`, which each renewal rewrites |
//! | election | the cell `election.NAME`: the queue, the last token and the checkpoint |
//! | record | an entry of that queue, which names its session |
//! | fencing token | the wall clock in microseconds, and always more than the last token |
//! | epoch | a [generation](Store::generation) of a store that can forget, opened in the cell `meta` |
//!
//! A *cell* is a key with a value and a version. No clock of the store decides anything, and no key expires.
//! `PROTOCOL.md` in this crate has the rules, and why they are safe.
//!
//! # Limits
//! - An election's cell has at most [`MAX_CELL_BYTES`]: each candidate counts as its value and 1 KiB. Every change
//!   rewrites the whole cell, so keep the values small.
//! - An election's cell is never deleted, and every poll lists all cells. Do not make up a name for each request or
//!   customer.
//! - A process that only observes has a session too, and needs the same rights as a candidate.
//! - A leader that saves its checkpoint without a pause is held back for about a quarter of the time, so that others can join.
#![forbid(unsafe_code)]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod campaign;
mod cells;
mod check;
mod config;
mod connection;
mod coordinator;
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
pub use cells::MAX_CELL_BYTES;
pub use check::check;
pub use config::Config;
pub use coordinator::Driver;
pub use error::StoreError;
#[cfg(feature = "object-store")]
pub use objects::Objects;
pub use store::{Cell, Change, Store, Version};
