//! Workers that are built on elections: scheduled jobs and shard groups.
//!
//! Applications use these modules through the facade crate, as `election::schedule` and `election::shards`. They depend only
//! on the public API of `election-core` and on its module [`recipe`](election_core::recipe).

#[cfg(feature = "schedule")]
pub mod schedule;
pub mod shards;
#[cfg(test)]
#[path = "../../election-core/src/util/test_log.rs"]
mod test_log;
#[cfg(test)]
mod tests;
