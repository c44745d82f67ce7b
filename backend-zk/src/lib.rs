//! Leader election on ZooKeeper: the backend of `election` for `zk://` and `zks://`.
//!
//! | Term in this library | Implementation in ZooKeeper |
//! | --- | --- |
//! | coordinator | a client with one session; when the session ends, a new client opens the next session |
//! | session | a session; committed writes to its heartbeat znode, `<root>/.sessions/<session id>`, prove that it is alive |
//! | election | the persistent znode `<root>/<election>`, which the library never deletes |
//! | candidacy, record | an ephemeral sequential child, `_c_<guid>-<id>,y,s=<session>,t=<TTL>[,<attributes>]-latch-<sequence>`, with the candidate's value; `y` means that the candidate accepts requests to step down or requeue |
//! | queue | the children in sequence order; each candidate watches its predecessor |
//! | leadership | the first child, for as long as the heartbeat writes prove that its session is alive |
//! | fencing token | the child's `czxid` (the sequence restarts when the election's znode is recreated) |
//! | eviction of a silent predecessor | a transaction that checks the version of its heartbeat znode, and deletes its record |
//! | resign | delete the child |
//! | batch | one transaction for the concurrent joins and resignations of up to 64 elections, whose new children share a `czxid` |
//! | observe | one persistent recursive watch on the election's znode, for all observers of the process |
//! | checkpoint | the persistent znode `<root>/.checkpoints/<election>`: the line `1 <token>`, and then the value |
//! | save | a transaction that checks the leader's record, and writes the checkpoint if its version is unchanged |
//! | load | a write to the heartbeat znode, which makes the server catch up, and then a read |
//! | request to step down or requeue | a transaction that creates and deletes a znode below `<root>/.sessions/<session id>.requests`, which that session watches |
//! | the leaders of many elections | the children of the root, and two reads for each 128 elections |
//!
//! The layout matches Apache Curator's `LeaderLatch`, so Curator's latches can share an election with this
//! library's candidates. Curator shows a candidate's value as the participant's id. Curator's latches have no
//! priority, and cannot be asked to step down or requeue.
//!
//! Use a separate znode for each ZooKeeper recipe. If another recipe, such as kazoo's `Lock` or `Election`,
//! uses an election's znode, this library's candidates wait behind that recipe's records and log a warning.
//! The other recipe's clients do not wait for this library's records unless configured to. For kazoo's
//! `Lock`, set `extra_lock_patterns=["latch-"]`.
//!
//! ```no_run
//! # async fn demo() -> election_core::Result<()> {
//! use election_core::{Coordinator, LeadershipHandle};
//! use election_zk::Config;
//!
//! let config: Config = "zk://h1:2181,h2:2181,h3:2181?ttl=4s".parse()?;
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
//! # Ensemble check
//!
//! All servers of a URL must belong to one ensemble, or each ensemble elects its own leader. ZooKeeper's responses do
//! not identify the ensemble. So after opening a session and after each reconnect, the backend asks each
//! server of the URL, over a short extra session, whether it knows the coordinator's session. A server that
//! does not respond is asked again later. If a server does not know the session, connecting fails. A
//! coordinator that is already running closes its session, and leads again only after all servers have been
//! confirmed as one ensemble. The check cannot distinguish servers behind one address, such as a load
//! balancer. With TLS, it also cannot distinguish servers behind one host name.
//!
//! # Limits on the number of elections
//!
//! When a session ends, the servers delete all its records in one transaction that lists their paths. A transaction
//! larger than `jute.maxbuffer` can take the ensemble down permanently (ZOOKEEPER-4306). So the record paths of one
//! coordinator are limited to 1,000,000 bytes, enough for about 10,000 elections with typical names. Beyond that,
//! campaigns fail with [`InvalidConfig`](election_core::ErrorKind::InvalidConfig): use another coordinator for the
//! remaining elections. If `jute.maxbuffer` is below its default of 1 MiB, the safe limit is lower.
//!
//! A session can hold the watches of about 500 waiting candidates. Any further candidates poll their queue
//! three times per TTL, so they take over up to a third of the TTL later.
//!
//! # How a candidate knows that it has won
//!
//! A candidate has won if its record exists and no record precedes it, both at the same zxid. Each of the
//! following is sufficient proof:
//!
//! - **The create response.** One transaction creates the record and writes to the election's znode, so the
//!   response has that znode's stat right after the create. If the znode has one child, that child is our
//!   record, so an uncontested campaign takes one request. Nothing is cached between campaigns, so nothing
//!   can be stale. The drawback is that each campaign erases the data of the election's znode, whose ACL must
//!   allow write as well as create, read and delete.
//! - **The list of children**, if the election's znode has other children.
//! - **The deletion of the only record ahead.** No record can be inserted between two others. So if the list
//!   showed one record ahead, its deletion makes us the leader, provided that our record still exists. Events
//!   on one connection arrive in the order of the changes: if our record had been deleted first, its watch
//!   would already have fired. After a reconnect, events can arrive in any order, so the list is read again.
//!   One case remains: an administrator's transaction deletes the predecessor and then our record. The
//!   candidate is then elected, but its leadership ends with the next event, as it does whenever a leader's
//!   record is deleted.
//!
#![doc = include_str!("proof.md")]

mod acl;
mod backend;
mod batch;
mod campaign;
mod checkpoint;
mod config;
mod connect;
mod connector;
mod diagnosis;
mod election_watch;
mod ensemble_check;
mod error;
mod eviction;
mod fence;
mod listing;
mod mailbox;
mod observe;
mod own_records;
mod renewal;
mod revoker;
mod server_status;
mod session;
mod session_timeouts;
mod shared;
mod watch_budget;
mod znode_name;

pub use config::Config;
pub use fence::RecordFence;
pub use shared::Zk;
pub use zookeeper_client;
