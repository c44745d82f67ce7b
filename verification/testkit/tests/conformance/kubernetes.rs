//! The conformance tests on a Kubernetes API server. Every candidate has only the minimal RBAC Role.

use std::time::Duration;

use election_conformance::{Fixture, Needs, conformance_tests};
use testkit::conformance::kubernetes;

async fn server(needs: Needs) -> impl Fixture {
    // A leader renews each of its Leases: with the usual TTL, a thousand would take 1,500 writes a second.
    kubernetes::server(needs, Duration::from_secs(if needs == Needs::Alone { 30 } else { 2 })).await
}

conformance_tests!(server);
