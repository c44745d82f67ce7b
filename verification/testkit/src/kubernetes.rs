//! Runs real Kubernetes API servers on a dedicated etcd. There is no kubelet and there are no controllers, so
//! a Pod is only a stored object, and nothing is garbage-collected.
//!
//! Starting an API server takes seconds of CPU time. Tests that do not disrupt the servers therefore use
//! [`Kubernetes::shared`], each with its own [`namespace`](Kubernetes::namespace).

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
