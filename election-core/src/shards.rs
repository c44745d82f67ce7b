//! Many leaders, evenly spread: `N` shards over the processes that are alive.
//!
//! ```
//! use election_core::{Candidate, CoordinatorExt, LeadershipHandle, Result};
//! # use std::{sync::Arc, time::Duration};
//!
//! async fn run(coordinator: Arc<dyn election_core::Coordinator>, shutdown: impl Future + Send) -> Result<()> {
//!     let group = coordinator.shard_group("billing", 64)?;
//!     group.lead_until(shutdown, Candidate::new("worker-1")?, work).await?;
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
//! There is no planner and no stored plan.
//!
//! - The *members* are the candidates of one more election, `billing.shards`. Each watches that queue.
//! - A newcomer *settles* after a [time](ShardGroup::with_settling_time), and then has a *quota*. Quotas differ by at most
//!   one and add up to `N`, as far as the members' [limits](ShardGroup::with_limit) allow.
//! - Only a member below its quota acts. It campaigns for vacant shards. For the rest it queues behind an owner and asks
//!   it to step down, which that does only while it is above its own quota. A balanced group sends only renewals.
//! - A member that leaves passes its quota to the youngest newcomer, its *heir*, which settles at once.
//! - A newcomer takes at once the shards that the limits leave over.
//! - In a cold start all settle together, as soon as none has joined for a tenth of that time.
//!
//! | event, with `M` members | shards moved |
//! | --- | --- |
//! | a member joins | ⌊N/(M+1)⌋ |
//! | one crashes or leaves | its own |
//! | a newcomer is in a crash loop, while no member leaves and the others have room for all shards | none |
//! | a rolling deployment, in which each old process stops after its replacement has joined, and before that has settled | each once |
//! | any other, also one that stops before it starts | at most 2N + M |
//! | a cold start | each is given out once |
//!
//! # Work that fails
//! A shard's work that fails is started again by the same member, after a pause that grows to 30 s. After three failures in
//! a row the shard is [*failing*](MemberSummary::failing). It *works* again when the work returns `Ok`, or has run for twice
//! as long as it took to fail: at least 10 s, and at most 3 minutes.
//!
//! - A member is *suspended* if three quarters of its shards fail, and another that has room mostly works. So a failure that
//!   all share does not keep shards moving.
//! - After 30 s it is on *probation*, with one shard. If that works it has its quota again. If not, it is suspended for
//!   twice as long, up to 10 minutes. Work that is slow to fail, and many suspended members, lengthen these times.
//! - A shard that fails on two members, on one of which others work, is *poisoned*. It counts against no owner until its
//!   work has returned `Ok` or run for 3 minutes.

mod announcement;
mod breaker;
mod group;
mod member;
mod membership;
mod roster;
mod summary;
#[cfg(test)]
mod tests;
mod worker;

pub(crate) use group::existing_group;
pub use group::{MAX_SHARDS, ShardGroup, group_of};
pub use summary::{MemberState, MemberSummary, Summary};
