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
//! | epoch | the server's timeline plus an offset: it grows with every failover |
//! | fence | a lock on the leader's row: [`RecordFence`] |
//! | observe | `LISTEN`, and one poll for all elections of the process |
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
//! An uncontested campaign and a resignation take one round trip each. No clock of the database decides anything, and
//! no state is tied to a connection, so it works through a transaction pooler. The protocol is in `src/schema.sql`.
//!
//! A crashed process's session ends only after another process has watched it for a TTL. So a process that starts when no
//! other is running waits one TTL behind a dead leader, and lists and observes it meanwhile, however long ago it died.
//! [`live_candidates`](election_core::Coordinator::live_candidates) waits to see whether it renews.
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
//! ```
//!
//! # Failover
//!
//! A promotion starts a new epoch. It ends all sessions, and no leader is elected for [`Config::max_ttl`]. Meanwhile
//! observers report `Disconnected`, because the old leader may still be valid. Tokens of the
//! new epoch are higher than all before, even if commits were lost.
//!
//! **There is at most one leader only if the old primary acknowledges no commit after the promotion.** Either stop it
//! first, or use synchronous replication in which it needs the promoted standby for every commit. `ANY 1 (b, c)` does
//! not ensure that, because `c` can go on acknowledging after `b` is promoted. If the old primary keeps running with
//! asynchronous replication, each server has its own leader, and the fence holds only within each server.
//!
//! Tokens can repeat after a restore from a backup or a volume snapshot, after the schema is dropped and created again,
//! and if two standbys that share no WAL archive are promoted to the same timeline. In these cases, raise the epoch
//! above every one that was ever used, and let the change reach the standbys before any process connects. The epoch of
//! a token is `token >> 44`, and the limit is 524,287. If the highest was 100:
//! `UPDATE election.cluster SET epoch_offset = 100`.

mod backend;
mod campaign;
mod config;
mod connection;
mod connector;
mod database;
mod error;
mod fence;
mod libpq;
mod observe;
mod passfile;
mod poller;
mod pool;
mod session;
mod tls;
mod watches;

pub use backend::{Postgres, PostgresCoordinator};
pub use config::Config;
pub use error::ClientError;
pub use fence::RecordFence;
pub use pool::{Pool, Rows};
pub use tokio_postgres;
