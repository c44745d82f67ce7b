//! Spreads `N` shards evenly over the live processes, so that each shard has one owner.
//!
//! ```
//! use election_core::{Coordinator, LeadershipHandle, Result};
//! use election_recipes::shards::ShardGroup;
//! # use std::time::Duration;
//!
//! async fn run(coordinator: Coordinator) -> Result<()> {
//!     let worker = ShardGroup::new(&coordinator, "billing", 64)?.spawn(work)?;
//!     worker.stopping_on_signal().await;
//!     worker.shutdown().await?;
//!     coordinator.close().await
//! }
//!
//! async fn work(shard: u32, leadership: LeadershipHandle) -> Result<()> {
//!     while let Ok(token) = leadership.check() {
//!         println!("charging the customers of shard {shard} with token {token}");
//!         leadership.sleep(Duration::from_secs(1)).await?;
//!     }
//!     Ok(())
//! }
//! ```
//!
//! Each shard is an ordinary election, `billing.shards.0` to `billing.shards.63`, with its own token, fence and
//! checkpoint. So a shard never has two owners, whatever the balancing does.
//!
//! # Balancing
//! The processes of a group are its *members*. They find each other as the candidates of one more election,
//! `billing.shards`. Each member watches that queue and computes its own share; there is no central planner.
//!
//! - A member's *quota* is the number of shards that it should own. Quotas differ by at most one and add up to `N`, as
//!   far as the members' [limits](ShardGroup::with_limit) allow.
//! - A member below its quota campaigns for vacant shards. If it needs more, it asks their owners to step down. An
//!   owner does so only while it is above its own quota. A balanced group sends only renewals.
//! - A new member gets its quota (it *settles*) after the [settling time](ShardGroup::with_settling_time). Until then,
//!   it takes only the shards that the others cannot take because of their limits.
//! - A member that leaves passes its quota to the newest member that has not settled yet, which settles at once.
//! - When the whole group starts, all members settle together, once none has joined for a tenth of the settling time.
//!
//! | event, with `M` members | shards moved |
//! | --- | --- |
//! | a member joins | ⌊N/(M+1)⌋ |
//! | a member crashes or leaves | that member's shards |
//! | a new member is in a crash loop, while no member leaves and the others have room for all shards | none |
//! | a rolling deployment in which each old process stops during its replacement's settling time | each shard, once |
//! | any other rolling deployment, such as one that stops each process before starting its replacement | at most 2N + M |
//! | the whole group starts | each shard is assigned once |
//!
//! # Work that fails
//! If a shard's work fails, the same member starts it again, after a delay that grows to 30 s. After three failures in
//! a row the shard is [*failing*](MemberSummary::failing). It has recovered when the work returns `Ok`, or has run for
//! twice as long as it took to fail (at least 10 s, at most 3 minutes).
//!
//! - A member with failing shards is *suspended*: it gives up as many of them as the others have room for, and keeps
//!   its other shards. This happens only if another member has room and is not mostly failing too, so a failure that
//!   affects all members does not keep shards moving.
//! - After 30 s, a suspended member is put on *probation*: it gets one more shard. If that shard's work runs well, the
//!   member gets its quota back. Otherwise it is suspended for twice as long, up to 10 minutes. These times are longer
//!   if the work takes long to fail, or if many members are suspended.
//! - If a member leaves or crashes while its work is failing, the older, healthy members *quarantine* new members: the
//!   settling time is at least 1 minute, and doubles with each repetition, up to 10 minutes. This ends after an hour, or
//!   when one of those healthy members leaves.
//! - If a shard fails on two members, and one of them runs other shards successfully, the fault is assumed to be the
//!   shard's. Such a *poisoned* shard stays where it is, and does not count towards a suspension until its work has
//!   returned `Ok` or run for 3 minutes.

mod announcement;
mod breaker;
mod gauges;
mod group;
mod member;
mod membership;
mod quarantine;
mod roster;
mod summary;
#[cfg(test)]
mod tests;
mod worker;

pub use group::{MAX_SHARDS, ShardGroup, group_of};
pub use summary::{MemberState, MemberSummary, Summary};
