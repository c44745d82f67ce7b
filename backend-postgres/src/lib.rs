//! Leader election on PostgreSQL: the backend of `election` for `postgres://`.
//!
//! | our word | in PostgreSQL |
//! | --- | --- |
//! | coordinator | two connections, or the application's [`Pool`] |
//! | session | a row of `sessions` with a counter of renewals; other processes end it when the counter stands still |
//! | candidacy, record | a row of `candidates` |
//! | queue | an election's rows in token order |
//! | leadership | the first row, for as long as its session is proven |
//! | fencing token | the epoch in the high bits, a number from a sequence in the low 44 |
//! | epoch | a number that grows with every failover, and every restore that is noticed |
//! | fence | a lock on the leader's row: [`RecordFence`] |
//! | observe | `LISTEN`, and one poll for all elections of the process |
//! | checkpoint | a row of `checkpoints`, written under the fence; also [in your own transaction](RecordFence::save_checkpoint) |
//! | request to yield | a column of the candidate's row, which the poll returns |
//!
//! ```no_run
//! # async fn demo() -> election_core::Result<()> {
//! use election_core::{Candidate, Coordinator};
//! use election_postgres::PostgresCoordinator;
//!
//! let config = "postgres://app:secret@h1,h2/shop?ttl=5s&create=yes".parse()?;
//! let coordinator = PostgresCoordinator::connect(config).await?;
//! let leadership = coordinator.elector("billing")?.campaign(Candidate::new("worker-1")?).await?;
//! leadership.check()?;
//! leadership.resign().await?;
//! # Ok(())
//! # }
//! ```
//!
//! An uncontested campaign and a resignation take one round trip each. No clock of the database decides who leads, and
//! no state is tied to a connection, so it works through a transaction pooler. The protocol is in `src/schema.sql`.
//!
//! The database expires no sessions. Other processes end a session after they have watched it for a TTL without a renewal;
//! the times of several short-lived processes add up. So a process that starts when no other is running waits one TTL behind
//! a dead leader. If the database's clock says that the leader's last renewal is older than its TTL, then lists, observers
//! and `try_campaign` also wait until it is clear whether the leader is alive.
//! [`live_candidates`](election_core::Coordinator::live_candidates) always waits to see a renewal.
//!
//! # The schema
//!
//! `create=yes` creates it at startup; [`Config::migration`] returns the same SQL for your own migration tool. Neither
//! needs a superuser. A role that does not own the schema needs these grants, even if it only observes:
//!
//! ```sql
//! GRANT USAGE ON SCHEMA election TO app;
//! GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA election TO app;
//! GRANT USAGE ON ALL SEQUENCES IN SCHEMA election TO app;
//! GRANT EXECUTE ON ALL ROUTINES IN SCHEMA election TO app;
//! ```
//!
//! The last one matters where `PUBLIC` may not execute routines. `ALL FUNCTIONS` is not enough, because one is a procedure.
//! A role to which row-level security applies in these tables is refused.
//!
//! The schema has format 4. A process and the SQL both refuse a schema of another format, and leave it unchanged.
//!
//! The schema limits the TTL of all processes to the [`Config::max_ttl`] with which it was created. To raise that limit to
//! 50 s, at any time: `UPDATE election.cluster SET max_ttl_ms = 50000`. Let the change reach the standbys before you use it.
//!
//! # Failover
//!
//! A promotion starts a new epoch. It ends all sessions, and no leader is elected for [`Config::max_ttl`]. Meanwhile
//! observers report `Disconnected`, because the old leader may still be valid. Tokens of the
//! new epoch are higher than all before, even if commits were lost. A save may have been lost too, so each checkpoint, even an
//! absent one, [may be stale](election_core::Checkpoint::may_be_stale) until it is saved in the new epoch.
//!
//! **There is at most one leader only if the old primary acknowledges no commit after the promotion.** Either stop it
//! first, or use synchronous replication in which it needs the promoted standby for every commit. `ANY 1 (b, c)` does
//! not ensure that, because `c` can go on acknowledging after `b` is promoted. If the old primary keeps running with
//! asynchronous replication, each server has its own leader, and the fence holds only within each server.
//!
//! A server that does not report its timeline begins an epoch at every start, because a failover then looks like a restart.
//! Tokens grow there as long as a failover loses no commit.
//!
//! # Restores
//!
//! These begin an epoch too, so that leaders do not overlap:
//!
//! - a dump is restored, or the sequence is restarted;
//! - the server has restarted, and its first request arrives at an address or port at which no session was opened, as on a
//!   standby that was started without `standby.signal`;
//! - a token is not above those in its queue, or those that its process has seen; or a leader finds a row ahead of its own.
//!
//! A new process cannot detect that the server's files were set back at the same address, that the schema was dropped and
//! created again, or that `setval` has lowered the sequence under an empty queue. Stop all processes before you do so.
//! The address is the one that the server sees, `inet_server_addr()`: over a Unix socket or loopback, all machines have the same.
//!
//! Tokens can repeat in those cases, after a restore of a backup from an earlier epoch or of one backup twice, and if two
//! standbys that share no WAL archive are promoted to the same timeline. So after a restore, raise the epoch
//! above every one that was ever used, and let the change reach the standbys before any process connects. The epoch of
//! a token is `token >> 44`; a promotion adds 16, and the limit is 524,287. If the highest was 100:
//! `UPDATE election.cluster SET epoch_offset = 101`.

mod backend;
mod campaign;
mod checkpoint;
mod config;
mod connection;
mod connector;
mod coordinator;
mod database;
mod error;
mod fence;
mod libpq;
mod mailbox;
mod observe;
mod passfile;
mod poller;
mod pool;
mod session;
mod session_row;
mod timers;
mod tls;
mod watches;

pub use backend::Postgres;
pub use config::Config;
pub use coordinator::PostgresCoordinator;
pub use error::ClientError;
pub use fence::RecordFence;
pub use pool::{Pool, Rows};
pub use tokio_postgres;
