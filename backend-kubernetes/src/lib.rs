//! Leader election on a Kubernetes Lease: the `election` backend for `kubernetes://` URLs.
//!
//! | concept | in Kubernetes |
//! | --- | --- |
//! | coordinator | a client for one namespace, and one watch |
//! | election | a Lease of the [same name](lease_name), with the fields that client-go and `kubectl` know |
//! | candidacy, record | an entry of the annotation `election/queue`; the holder's record is in `election/holder` |
//! | session | an id in each record. A waiting process also renews its own Lease, `election-session-ID` |
//! | leadership | `holderIdentity`, from the holder's first write until its deadline |
//! | fencing token | the Lease's `resourceVersion` just before the holder's first write |
//! | observe | the watch |
//! | checkpoint | the annotation `election/checkpoint`. A save is a compare-and-swap while the holder is this candidacy |
//! | request to step down or requeue | a field of the receiver's record, which its watch delivers |
//! | list of elections | all Leases in the namespace, including those of other clients. If a name had to be simplified, `election/name` has the original |
//!
//! ```no_run
//! # async fn demo() -> election_core::Result<()> {
//! use election_core::{Coordinator, LeadershipHandle};
//! use election_kubernetes::Config;
//!
//! let config: Config = "kubernetes://?namespace=jobs&ttl=15s".parse()?;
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
//! Connecting by URL requires a TLS feature and the `url` feature, which the `kubernetes` feature of `election`
//! enables. [`Config`] lists the URL parameters. To use your existing client instead, with any version of kube,
//! call [`Config::with_client`].
//!
//! # How it works
//!
//! Every change is a compare-and-swap of the election's Lease, so the holder and the queue change together.
//!
//! - **Handover.** A leader that resigns makes the first waiting candidate the holder. That candidate leads once its
//!   own first write has committed. A handover takes two writes and one watch event, with no polling.
//! - **Failover.** The first waiting candidate replaces the holder once `renewTime` has not changed for the
//!   holder's TTL. The candidate measures this time on its own clock; no wall clocks are compared. A process
//!   runs such a timer for every Lease that it watches or lists, and keeps the timer for one TTL after its
//!   last use. So if a process has already seen the holder expire, it need not wait another TTL when it joins
//!   the queue.
//! - **Starting alone.** A process that starts when no other is running waits one TTL before it replaces a dead
//!   leader, however long ago that leader died. Meanwhile it reports the dead process as the leader.
//!   [`live_candidates`](election_core::Coordinator::live_candidates) instead waits to see whether the leader renews.
//! - **Dead candidates** are removed from the queue within two TTLs, provided that one live candidate stays for
//!   that long. Each candidate reads the session Leases of all waiting candidates twice per TTL, in one request, so
//!   the total traffic grows with the square of the number of candidates. If no live candidate is left, a process
//!   that watches the queue detects the dead candidates itself.
//! - **A transfer** of the leadership to another candidate holds a separate Lease, `transfer-NAME-HASH`, as a
//!   lock, and deletes it at the end.
//!
//! <!-- tested by `a_handover_is_two_writes_and_no_read`, `a_crash_loop_hides_no_crashed_waiter`,
//! `dead_waiters_are_removed_with_their_leases_while_the_leader_leads` -->
//!
//! # The minimal Role
//!
//! ```yaml
//! apiVersion: rbac.authorization.k8s.io/v1
//! kind: Role
//! metadata: {name: election}
//! rules:
//! - apiGroups: [coordination.k8s.io]
//!   resources: [leases]
//!   verbs: [list, watch, create, update, delete]  # observers need only list and watch
//! - apiGroups: [""]                               # only with label=yes
//!   resources: [pods]
//!   verbs: [list, patch]
//! ```
//!
//! The Role cannot be restricted with `resourceNames`, because session Leases have random names. If any verbs are
//! missing or restricted by name, the error lists them all.
//! <!-- tested by `each_missing_verb_is_named`, `the_smallest_roles_suffice_to_campaign_and_to_observe` -->
//!
//! A pod in the Leases' namespace can campaign without `delete`, and logs a warning. The Leases of its ended sessions
//! then accumulate until Kubernetes deletes them together with the pod, and the lock of a transfer remains as an
//! unused Lease. Any other process requires `delete`, because nothing else would remove its session Leases.
//! <!-- tested by `in_a_pod_a_role_without_delete_is_accepted_with_a_warning`, `each_missing_verb_is_named` -->
//!
//! # A Service that routes to the leader
//!
//! With `label=yes`, the pod that leads the election `billing` has the label `leader.election/billing: "true"`.
//! Use this label as a Service's selector. The leader also removes the label from all other pods, and checks them
//! again once per TTL. A candidate that has to wait removes the label from its own pod. Routing lags behind the
//! election, so a request handler must still check the leadership.
//! <!-- tested by `the_label_follows_the_leader_also_from_a_pod_that_is_cut_off`,
//! `a_waiting_candidate_removes_a_stale_label_from_its_pod` -->
//!
//! # With client-go in the same election
//!
//! Give the election the name of client-go's Lease (controller-runtime's `LeaderElectionID`), and use the same namespace.
//! <!-- tested by `we_take_turns`, `kubectl_shows_holder_duration_times_and_transitions` -->
//!
//! - **This library's TTL, rounded up to whole seconds, must not exceed client-go's `LeaseDuration`.** Older
//!   versions of client-go take over after their own `LeaseDuration`, and ignore the duration in the Lease.
//!   Both defaults are 15 s.
//! - client-go's candidates do not queue. They lead only when none of this library's candidates is waiting, or
//!   when they are the first to find that a holder has expired.
//! - client-go's leaders leave the checkpoint intact, but cannot be asked to step down.
//! - client-go has no fencing tokens, so only this library's leaders can be fenced. Observers report a client-go
//!   leader with its `holderIdentity` as the id, an empty value, and a substitute token. The substitute lies
//!   between the tokens of this library's previous and next leaders, and may differ between observers.
//!   client-go's waiting candidates are invisible.
//!
//! <!-- tested by `another_clients_holder_is_observed_between_our_tokens_and_waited_out` -->
//!
//! # Limits
//!
//! - A process renews each Lease that it holds separately, because client-go looks only at the election's Lease.
//!   All leaderships of a process share one deadline, so they all end if one Lease cannot be renewed. This applies
//!   even if the server rejects only that Lease, for example because of an admission policy. To isolate an
//!   election, use a separate coordinator for it.
//! - For a thousand elections, choose a TTL in which the API server can commit ten thousand writes.
//! - Renewing and joining the queue write to the same Lease. If writes are slow, as behind an admission webhook, a join
//!   that conflicts is retried after the leader's next renewal. A write must take less than a quarter of the TTL.
//! - A waiting process needs room for one Lease in the namespace's quota. If the quota is exhausted, the process
//!   logs a warning and keeps its leaderships, but loses its places in the queues from time to time.
//! - A process that has several elections, or that watches a queue, watches all Leases in the namespace except
//!   session Leases. It keeps every Lease that has a holder in memory.
//! - Each save of the checkpoint is sent to all watchers of the Lease, and makes their concurrent writes fail. So a
//!   leader that saves continuously pauses for at least 200 ms every 2.5 s. Joins and transfers may have to wait for
//!   that pause.
//! - Deleting the Lease deletes the checkpoint. Only a process that has seen the checkpoint notices that. It restores
//!   the checkpoint, flagged as possibly stale.
//! - The queue is limited to 160 KiB: at least 250 waiting candidates, and about 1,500 with short ids and values. If a
//!   candidate joins with a value of more than 256 bytes, the value is kept in a separate Lease while it waits. The
//!   leader's value is sent to every candidate with each renewal, so keep it small.
//!
//! # Versions of kube and k8s-openapi
//!
//! With [`Config::with_client`], this crate depends on neither. For `kubernetes://` URLs (the `url` feature, which
//! the `kubernetes` feature of `election` enables), it depends on kube 5, and selects the `latest` feature of
//! k8s-openapi 0.29. k8s-openapi allows only one version feature per build, so if your application selects another
//! version, pass your own client instead. The version feature does not limit which servers this crate works with.
//! The crate is tested on Kubernetes 1.33 and 1.34.

mod address_check;
mod api;
mod backend;
mod campaign;
mod checkpoint;
mod client;
mod clock;
mod config;
mod connection;
#[cfg(feature = "url")]
mod connector;
mod election;
mod error;
#[cfg(feature = "url")]
mod kubeconfig;
mod lease;
mod mailbox;
mod names;
mod object;
mod observe;
mod permissions;
mod pod;
mod pod_label;
#[cfg(feature = "url")]
mod proxy;
mod revoker;
mod session;
mod session_leases;
mod shared;
mod timers;
#[cfg(feature = "url")]
mod tls;
mod waiters;
mod watch;

pub use config::Config;
pub use names::lease_name;
pub use shared::Kubernetes;
