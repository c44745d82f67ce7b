//! Leader election on PostgreSQL: the `election` backend for `postgres://` URLs.
//!
//! | concept | in PostgreSQL |
//! | --- | --- |
//! | coordinator | two connections, opened from a URL or by the application's client through an [`Adapter`] |
//! | session | a row of `sessions` with a renewal counter; other processes end the session when the counter stops increasing |
//! | candidacy, record | a row of `candidates` |
//! | queue | an election's rows in token order |
//! | leadership | the first row, for as long as its session's renewals commit in time |
//! | fencing token | the epoch in the high bits, a number from a sequence in the low 44 |
//! | epoch | a number that increases with every failover, and with every restore that is detected |
//! | fence | a lock on the leader's row: [`RecordFence`] |
//! | batch | one transaction for the concurrent joins and resignations of up to 64 elections |
//! | observe | `LISTEN`, and one poll for all elections of the process |
//! | checkpoint | a row of `checkpoints`, written under the fence; also [in your own transaction](RecordFence::save_checkpoint) |
//! | request to step down or requeue | a column of the candidate's row, which the poll returns |
//!
//! ```no_run
//! # async fn demo() -> election_core::Result<()> {
//! use election_core::{Coordinator, LeadershipHandle};
//! use election_postgres::Config;
//!
//! let config: Config = "postgres://app:secret@h1,h2/shop?ttl=5s&create=yes".parse()?;
//! let coordinator = Coordinator::connect(config).await?;
//! let work = |leadership: LeadershipHandle| async move {
//!     println!("leading with token {}", leadership.token()); // your work goes here
//!     leadership.cancelled().await; // also completes at a shutdown
//!     Ok::<_, election_core::Error>(())
//! };
//! let worker = coordinator.spawn("billing", work)?;
//! worker.stopping_on_signal().await; // Ctrl-C, SIGTERM or a fatal error
//! worker.shutdown().await?;
//! coordinator.close().await.ok(); // if this fails, the session expires by itself
//! Ok(())
//! # }
//! ```
//!
//! Connecting by URL requires the `url` feature, which the `postgres` feature of `election` enables. To use your
//! existing client instead, call [`Config::with_client`].
//!
//! An uncontested campaign and a resignation take one round trip each. The database's clock never decides who
//! leads. No state is tied to a connection, so the backend works through a transaction pooler. The protocol is
//! in `src/schema.sql`.
//!
//! The database does not expire sessions. Other processes end a session once they have seen no renewal for
//! its TTL. A process stores the remainder of this wait in the database, so that another process can continue
//! it. A dead session therefore expires even if every other process lives for less than a TTL.
//!
//! As a result, a process that starts when no other is running waits one TTL before it replaces a dead leader.
//! If the leader's last renewal is older than its TTL by the database's clock, then listing candidates,
//! observing and `try_campaign` also wait until the leader has either renewed or expired.
//! [`live_candidates`](election_core::Coordinator::live_candidates) always waits to see a renewal.
//!
//! # The schema
//!
//! `create=yes` creates the schema at startup, and [`Config::migration`] returns the same SQL for your own
//! migration tool. Neither needs a superuser. A role that does not own the schema needs these grants, even if
//! it only observes:
//!
//! ```sql
//! GRANT USAGE ON SCHEMA election TO app;
//! GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA election TO app;
//! GRANT USAGE ON ALL SEQUENCES IN SCHEMA election TO app;
//! GRANT EXECUTE ON ALL ROUTINES IN SCHEMA election TO app;
//! ```
//!
//! The last grant is needed if `PUBLIC` may not execute routines. `ALL FUNCTIONS` is not enough, because some of the
//! routines are procedures. A role that is subject to row-level security on these tables is refused.
//!
//! The schema's format version is 5. Both the library and the migration reject a schema with another format
//! version, and leave it unchanged.
//!
//! The schema limits the TTL of all processes to the [`Config::max_ttl`] with which it was created. You can
//! raise the limit at any time. For 50 s, run `UPDATE election.cluster SET max_ttl_ms = 50000`, and let the
//! change reach the standbys before you use a longer TTL.
//!
//! # Failover
//!
//! Promoting a standby starts a new epoch. All sessions end, and no leader is elected for
//! [`Config::max_ttl`]. Meanwhile observers report `Disconnected`, because the old leader may still be valid.
//! Tokens of the new epoch are higher than all earlier tokens, even if commits were lost. A checkpoint save
//! may have been lost too, so each election's checkpoint [may be
//! stale](election_core::Checkpoint::may_be_stale) until it is saved in the new epoch. This also applies to
//! an election that appears to have no checkpoint.
//!
//! **There is at most one leader only if the old primary acknowledges no commit after the promotion.** Either
//! stop the old primary first, or use synchronous replication in which every commit needs the standby that you
//! promote. `ANY 1 (b, c)` is not sufficient, because `c` can continue to acknowledge commits after `b` is
//! promoted. If the old primary keeps running with asynchronous replication, each server has its own leader, and
//! the fence holds only within each server.
//!
//! If a server does not report its WAL timeline, a failover is indistinguishable from a restart, so every server
//! start begins a new epoch. On such a server, tokens keep increasing only if a failover loses no commit.
//!
//! # Restores
//!
//! **After a restore, raise the epoch** above every epoch that was ever used, and let the change reach the standbys
//! before any process connects. The epoch of a token is `token >> 44`; a promotion adds 16, and the limit is 524,287.
//! If the highest epoch was 100, run `UPDATE election.cluster SET epoch_offset = 101`.
//!
//! These cases are detected, and begin a new epoch so that leaders do not overlap:
//!
//! - A dump is restored, or the sequence is restarted.
//! - The first request that a server receives after a restart arrives at an address or port that no session
//!   has used. An example is a standby that was started without `standby.signal`. The address is
//!   `inet_server_addr()`, which is the same on all machines if you connect over a Unix socket or loopback.
//! - Tokens stop increasing: a joining candidate gets a token that is not the highest in its queue, or not
//!   the highest that its process has seen. A leader that finds another row ahead of its own detects this
//!   too.
//!
//! A newly started process cannot detect the following, so stop all processes before you:
//!
//! - restore the server's files at the same address;
//! - drop the schema and create it again;
//! - lower the sequence with `setval` while a queue is empty.
//!
//! Unless you raise the epoch, tokens can repeat after any of these. They can also repeat if you restore a backup from
//! an earlier epoch, restore one backup twice, or promote two standbys that share no WAL archive to the same timeline.
//!
//! **Never write a token by hand.** A token that is too high looks like evidence of a restore, which disrupts
//! all elections in the schema. Each campaign that joins the same queue, or whose process has seen that
//! token, begins a new epoch and so ends all sessions. This repeats until new tokens exceed that token. To
//! recover, delete the row with the hand-written token, then restart the processes that log "was issued after
//! the token".

mod adapter;
mod backend;
mod batch;
mod campaign;
mod checkpoint;
mod config;
#[cfg(feature = "url")]
mod connection;
#[cfg(feature = "url")]
mod connector;
mod database;
mod error;
mod fence;
#[cfg(feature = "url")]
mod libpq;
mod mailbox;
mod observe;
#[cfg(feature = "url")]
mod passfile;
mod poller;
mod revoker;
mod row;
mod session;
mod session_row;
mod shared;
mod time_limit;
mod timers;
#[cfg(feature = "url")]
mod tls;
mod watches;

pub use adapter::Adapter;
pub use config::Config;
pub use fence::{RecordFence, Transaction};
pub use shared::Postgres;
#[cfg(feature = "tokio-postgres")]
pub use tokio_postgres;
