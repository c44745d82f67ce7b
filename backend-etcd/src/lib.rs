//! Leader election on etcd, built on KV, leases and watches. It does not use etcd's `Campaign` RPC.
//!
//! | Term in this library | Implementation in etcd |
//! | --- | --- |
//! | election | the key prefix `<root>/<election>/` |
//! | record (a candidate's entry in the queue) | a key under that prefix, `<lease in hex>-<nonce>-<candidate id>,m=<mailbox>[,<attributes>]`, with the candidate's value |
//! | session | the leases that the keys are attached to; each takes about 128 keys |
//! | leader | the key with the smallest create revision |
//! | fencing token | that create revision |
//! | successful renewal, which extends the leader's deadline | a keep-alive, and then a commit in the Raft term in which the lease was granted; otherwise the keys are moved to a new lease |
//! | eviction, with a TTL below the server's shortest lease | each renewal also writes `<root>/.sessions/<id>`, which the session's keys name as `,s=<id>,t=<TTL>`; a successor deletes the preceding key if that one has not changed for the TTL |
//! | resign | delete the key |
//! | batch | one transaction for the concurrent joins and resignations of up to 64 elections, whose new keys share a create revision |
//! | wait | watch the preceding key; after its deletion, read the queue again if older keys may remain |
//! | observe | a watch on the prefix, one per election and process |
//! | checkpoint | the key `<root>/.checkpoints/<election>`, without a lease: a line with the token, then the value |
//! | save | a transaction that compares the create revision of the leader's key and the mod revision of the checkpoint |
//! | request to step down or requeue | a put of `<root>/.mailboxes/<mailbox>` on the sender's lease; each session watches the prefix of its own mailboxes |
//!
//! The key layout is the same as in Go's `concurrency.Election` and `etcdctl elect`, so their candidates can
//! share an election with this library's: `etcdctl elect /election/billing` competes with
//! `elector("billing")`. This backend ignores other keys under an election's prefix and logs a warning,
//! whereas Go's candidates wait for such keys to be deleted.
//!
//! **Idle candidates write no revisions**, so they need no compaction, unless the TTL is below the server's shortest lease.
//! A renewal takes two requests for each lease, and one entry in etcd's Raft log. It rewrites a lease's keys only in these cases:
//!
//! - It is the session's first renewal, etcd has a new leader, or a request of the renewal has failed.
//! - A key of the lease is being created or deleted, or was changed by another client, or the process has sent a
//!   request to step down.
//! - The TTL exceeds five minutes.
//!
//! With several servers in the URL, a process also reads one key at least every 2 s, to notice a server that lags.
//!
//! Each campaign, resignation and checkpoint save writes at most one revision. etcd keeps old revisions until it compacts, which
//! by default it never does, so enable `--auto-compaction-retention=10m` if those are frequent.
//!
//! This backend avoids three known problems of Go's `concurrency` package: candidates that stay queued after a failed
//! call (etcd #21128, #22123), winners whose key is gone (#19597), and leaders that trust keep-alive responses from a
//! deposed etcd leader (#15247, #12528).
//!
//! ```no_run
//! # async fn demo() -> election_core::Result<()> {
//! use election_core::{Coordinator, LeadershipHandle};
//! use election_etcd::Config;
//!
//! let config: Config = "etcd://h1:2379,h2:2379,h3:2379?ttl=5s".parse()?;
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

#![forbid(unsafe_code)]

mod address_check;
mod backend;
mod batch;
mod campaign;
mod checkpoint;
mod compaction;
mod config;
mod connector;
mod endpoint;
mod error;
mod eviction;
mod fence;
mod heartbeat;
mod lag;
mod lease;
mod listing;
mod mailbox;
mod observe;
mod own_record_watch;
mod record;
mod renewal;
mod requests;
mod revoker;
mod servers;
mod session;
mod shared;
mod version;
mod watch;

pub use config::Config;
pub use etcd_client;
pub use fence::RecordFence;
pub use shared::Etcd;
