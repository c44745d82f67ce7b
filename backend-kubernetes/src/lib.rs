//! Leader election on a Kubernetes Lease: the backend of `election` for `kubernetes://`.
//!
//! | our word | in Kubernetes |
//! | --- | --- |
//! | coordinator | a client for one namespace, and one watch |
//! | election | a Lease of the [same name](lease_name), with the fields that client-go and `kubectl` know |
//! | candidacy, record | an entry of the annotation `election/queue`; the holder's is in `election/holder` |
//! | session | an id in each record. A waiting process renews a Lease of its own, `election-session-ID` |
//! | leadership | `holderIdentity`, from the holder's first write until its deadline |
//! | fencing token | the Lease's `resourceVersion` just before the holder's first write |
//! | observe | the watch |
//! | checkpoint | the annotation `election/checkpoint`. A save is a compare-and-swap while the holder is this candidacy |
//! | request to step down or requeue | a field of the receiver's record, which its watch delivers |
//! | list of elections | all Leases of the namespace, including other clients'. If a name had to be simplified, `election/name` has the original |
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
//! coordinator.close().await
//! # }
//! ```
//!
//! That needs the feature `url`, which is `kubernetes` in `election`, and a feature for TLS. [`Config`] lists the
//! parameters. [`Config::with_client`] takes the application's client instead, of any version of kube.
//!
//! # How it works
//!
//! Every change is a compare-and-swap of the election's Lease, so the holder and the queue change together.
//!
//! - **Handover.** A leader that resigns makes the first waiting candidate the holder. That candidate leads once its
//!   own first write has committed. A handover takes two writes and one watch event, with no polling.
//! - **Takeover.** The first waiting candidate replaces the holder once `renewTime` has not changed for the holder's
//!   TTL. It measures that on its own clock; no wall clocks are compared. A process measures this for every Lease that
//!   it watches or lists, and keeps the measurement for one TTL after its last use. So it takes over at once if it has
//!   already seen the holder expire before it joins the queue.
//! - **Starting alone.** A process that starts when no other is running waits one TTL behind a dead leader, however
//!   long ago that leader died, and reports it as the leader meanwhile.
//!   [`live_candidates`](election_core::Coordinator::live_candidates) instead waits to see whether the leader renews.
//! - **Dead candidates** are removed from the queue within two TTLs, provided that one live candidate stays for that
//!   long. Each candidate reads the session Leases of all waiting candidates twice per TTL, in one request, so the
//!   total traffic grows with the square of their number. If no live candidate is left, a process that watches the
//!   queue detects the dead ones itself.
//! - **A transfer** holds a Lease of its own, `transfer-NAME-HASH`, and deletes it at the end.
//!
//! <!-- tested by `a_handover_is_two_writes_and_no_read`, `a_crash_loop_hides_no_crashed_waiter`,
//! `dead_waiters_are_removed_with_their_leases_while_the_leader_leads` -->
//!
//! # The smallest Role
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
//! The Role cannot be restricted with `resourceNames`, because the Leases of sessions have random names. If any verbs
//! are missing or restricted in that way, the error lists them all.
//! <!-- tested by `each_missing_verb_is_named`, `the_smallest_roles_suffice_to_campaign_and_to_observe` -->
//!
//! # A Service that routes to the leader
//!
//! With `label=yes`, the pod that leads the election `billing` has the label `leader.election/billing: "true"`. Use that
//! as a Service's selector. The leader also removes the label from all other pods, and checks that once per TTL. A candidate
//! that has to wait removes it from its own pod. Routing lags behind the election, so a request must still check the
//! leadership.
//! <!-- tested by `the_label_follows_the_leader_also_from_a_pod_that_is_cut_off`,
//! `a_waiting_candidate_removes_a_stale_label_from_its_pod` -->
//!
//! # With client-go in the same election
//!
//! Give the election the name of client-go's Lease (controller-runtime's `LeaderElectionID`), and use the same namespace.
//! <!-- tested by `we_take_turns`, `kubectl_shows_holder_duration_times_and_transitions` -->
//!
//! - **Our TTL, rounded up to whole seconds, must not exceed their `LeaseDuration`.** Older versions of client-go wait for
//!   their own duration, not for the one in the Lease. Both defaults are 15 s.
//! - They do not queue. They lead only when none of ours waits, or when they are first to find a holder expired.
//! - They leave the checkpoint intact, but cannot be asked to step down.
//! - They have no tokens, so only our leaders can be fenced. Observers report their leader with its `holderIdentity` as
//!   the id, an empty value, and a substitute token. That token lies between those of our previous and next leaders,
//!   and may differ between observers. Their waiting candidates are invisible.
//!
//! <!-- tested by `another_clients_holder_is_observed_between_our_tokens_and_waited_out` -->
//!
//! # Limits
//!
//! - A process renews each Lease that it holds, because client-go looks at nothing else. If one cannot be renewed, all
//!   its leaderships end, because they share one deadline. That is so even if the server refuses only that Lease, as an
//!   admission policy may. To isolate an election, give it a coordinator of its own.
//! - For a thousand elections, choose a TTL in which the API server commits ten thousand writes.
//! - Renewing and joining the queue write to the same Lease. If writes are slow, as behind an admission webhook, a join
//!   that conflicts is retried after the leader's next renewal. A write must take less than a quarter of the TTL.
//! - A process that waits needs room for one Lease in the namespace's quota. If the quota is full, it logs that, keeps its
//!   leaderships, and loses its places in the queues from time to time.
//! - A process with several elections, or one that watches a queue, watches all Leases of the namespace, except those of
//!   sessions, and keeps those that have a holder in memory.
//! - Each save of the checkpoint is sent to all watchers of the Lease, and makes their concurrent writes fail. So a
//!   leader that saves continuously pauses for at least 200 ms every 2.5 s. Joins and transfers may have to wait for
//!   that pause.
//! - Deleting the Lease deletes the checkpoint. A load cannot detect that, or that a backup was restored.
//! - The queue is limited to 160 KiB: at least 250 waiting candidates, and about 1,500 with short ids and values. If a
//!   candidate joins with a value of more than 256 bytes, the value is kept in a separate Lease while it waits. The
//!   leader's value is sent to every candidate with each renewal, so keep it small.
//!
//! # Versions of kube and k8s-openapi
//!
//! With [`Config::with_client`], this crate needs neither. For `kubernetes://` (the feature `url`, which is `kubernetes` in
//! `election`) it brings kube 5, and selects the feature `latest` of k8s-openapi 0.29. That crate allows only one version
//! feature in a build: if your application selects another, give its client. The choice does not limit the servers that this
//! crate works with: it is tested on Kubernetes 1.33 and 1.34.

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
mod coordinator;
mod election;
mod error;
#[cfg(feature = "url")]
mod kubeconfig;
mod lease;
mod mailbox;
mod names;
mod object;
mod observe;
mod pod;
mod pod_label;
#[cfg(feature = "url")]
mod proxy;
mod revoker;
mod rights;
mod session;
mod session_leases;
mod timers;
#[cfg(feature = "url")]
mod tls;
mod waiters;
mod watch;

pub use backend::Kubernetes;
pub use config::Config;
pub use names::lease_name;
