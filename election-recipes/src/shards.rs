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
//!     coordinator.close().await.ok(); // if this fails, the session expires by itself
//!     Ok(())
//! }
//!
//! async fn work(shard: u32, leadership: LeadershipHandle) -> Result<()> {
//!     while let Ok(token) = leadership.check() {
//!         // Do one unit of work here, with an idempotency key or in one fenced transaction.
//!         println!("working on shard {shard} with token {token}");
//!         leadership.sleep(Duration::from_secs(1)).await?;
//!     }
//!     Ok(())
//! }
//! ```
//!
//! Each shard is an ordinary election, `billing.shards.0` to `billing.shards.63`, with its own token, fence and
//! checkpoint. A shard therefore never has two owners, regardless of how the shards are balanced.
//!
//! # Balancing
//! The processes of a group are its *members*. They discover each other as the candidates of an additional
//! election, `billing.shards`. Each member watches the queue of that election and computes its own share, so
//! there is no central planner.
//!
//! - A member's *quota* is the number of shards that it should own. Quotas differ by at most one and add up
//!   to `N`, as far as the members' [limits](ShardGroup::limit) allow.
//! - A member below its quota campaigns for vacant shards. If the member needs more shards, it asks their
//!   owners to step down. An owner steps down only while it is above its own quota. A balanced group sends no
//!   requests other than session renewals.
//! - A new member gets its quota (it *settles*) after the [settling time](ShardGroup::settling_time).
//!   Until then, it takes only the shards that the other members cannot take because of their limits.
//! - A member that leaves passes its quota to the newest unsettled member, which then settles immediately.
//! - When the whole group starts, all members settle together, once no process has joined for a tenth of the
//!   settling time.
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
//! If a shard's work fails, the same member restarts the work after a delay that grows to 30 s. After three
//! consecutive failures, the shard is [*failing*](MemberSummary::failing). The shard has recovered when the
//! work returns `Ok`, or has run for twice as long as it took to fail (at least 10 s, at most 3 minutes).
//!
//! - A member with failing shards is *suspended*: it gives up as many failing shards as the other members
//!   have room for, and keeps the rest of its shards. A member is suspended only if another member has room,
//!   and that member's own shards are not mostly failing. A failure that affects all members therefore does
//!   not keep shards moving.
//! - After 30 s, a suspended member is put on *probation*: it gets one more shard. If that shard's work runs
//!   well, the member gets its quota back. Otherwise the member is suspended for twice as long, up to 10
//!   minutes. These times are longer if the work is slow to fail, or if many members are suspended.
//! - If a member leaves or crashes while its work is failing, the older, healthy members *quarantine* new
//!   members: the settling time becomes at least 1 minute, and doubles with each repetition, up to 10
//!   minutes. The quarantine ends after an hour, or when one of those healthy members leaves.
//! - If a shard fails on two members, and one of them runs other shards successfully, the shard itself is
//!   assumed to be at fault. Such a *poisoned* shard stays with its owner, and does not count towards a
//!   suspension until its work has returned `Ok` or run for 3 minutes.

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
