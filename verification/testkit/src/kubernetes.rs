//! Real Kubernetes API servers on an etcd of their own. There is no kubelet and no controller: a Pod is only an object,
//! and nothing is garbage-collected.
//!
//! A start takes seconds of CPU, so tests that do not hurt the servers use [`Kubernetes::shared`], each with its own
//! [`namespace`](Kubernetes::namespace).

mod access;
mod api_server;
mod balancer;
mod client_go;
mod service;

pub use access::{Access, Rule};
pub use api_server::{Kubernetes, KubernetesOptions, Request};
pub use balancer::Balancer;
pub use client_go::ClientGo;
pub use service::{CANDIDATE_RIGHTS, KubernetesService};
