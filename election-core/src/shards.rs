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
//! - While shards are in no member's quota, newcomers settle as soon as none has joined for a tenth of that time. So in a
//!   cold start all settle together.
//!
//! | event, with `M` members | shards moved |
//! | --- | --- |
//! | a member joins | ⌊N/(M+1)⌋ |
//! | one crashes or leaves | its own |
//! | a newcomer is in a crash loop, and the others have room for all shards | none |
//! | a rolling deployment, in which each old process stops before its replacement has settled | each once |
//! | a slower one | at most 2N + M |
//! | a cold start | each is given out once |

mod group;
mod member;
mod membership;
mod roster;
mod summary;
#[cfg(test)]
mod tests;
mod worker;

pub use group::{MAX_SHARDS, ShardGroup, group_of};
pub use summary::{MemberState, MemberSummary, Summary};
