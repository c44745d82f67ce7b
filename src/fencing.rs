//! Fencing: protecting a resource from former leaders.
//!
//! A [`check`](crate::LeadershipHandle::check) holds only for the moment of the call. A process can be paused right
//! after it and resume its write an hour later, and a killed process can still have packets in flight. To be safe from
//! former leaders, the resource itself must reject their writes. A *fence* does that, and there are two
//! kinds.
//!
//! A **token fence** remembers the highest [`FencingToken`] it has seen in each election, and rejects every
//! lower token. It is stored with the data, and works with every backend. Each token fence has the methods
//! `check_token(election, token)` and `highest(election)`. They are `async` if the database client is async.
//!
//! | token fence | the check and the write are atomic because |
//! | --- | --- |
//! | [`MemoryFence`] | it is stored with the data, behind the same `&mut` |
//! | [`SqlFence`] | both are statements of one SQL transaction |
//!
//! A **record fence** protects data in the coordination service itself. It makes a write conditional on the
//! existence of the leader's record, and stores nothing. The PostgreSQL, etcd and ZooKeeper backends each
//! provide a record fence, created with `RecordFence::new(&leadership)?`. The rest of this page is about
//! token fences.
//!
//! # Two rules for the leader
//! 1. **Check the token and write in one critical section.**
//! 2. **Check the token before the first read, too.** Until the fence has seen the new token, it accepts writes from
//!    the old leader, which could change what the new leader has already read. In a database, the transaction that
//!    checks the token must be **committed** even if it wrote nothing else: a rollback discards the token.
//!
//! # Third-party services
//! A third-party service, such as a payment provider, does not check tokens, so it cannot reject a late
//! request. Send it an *idempotency key derived from the unit of work*, such as the invoice number. Every
//! attempt by every leader must use the same key, so that a duplicate request is executed only once. A key
//! that contained the token would change with each new leader, and the customer would pay twice.
//!
//! If no response arrives, the outcome is unknown: repeat exactly the same request with the same key.
//! Services expire idempotency keys, some after only a day, so look up the outcome of an older request before
//! you repeat it.
//!
//! # Limits
//! The tokens of an election increase only as long as the coordination service loses no data. etcd or ZooKeeper
//! restored from a backup, or a re-created Raft group, can issue lower tokens. The fence then rejects every
//! write with [`Fenced`] until the tokens catch up, or until an operator stops all leaders and resets the
//! fence. A Raft group that is re-created with a higher `epoch` issues higher tokens.

mod sql;
#[cfg(all(test, feature = "sqlite"))]
mod tests;

pub use election_core::fencing::{Fenced, FencingToken, MemoryFence};
pub use sql::SqlFence;
