//! The conformance laws on a Kubernetes API server. Every candidate has the smallest Role.

use std::{any::type_name_of_val, time::Duration};

use election_core::conformance::{Fixture, Needs, conformance_tests};
use testkit::conformance::kubernetes;

/// `marker` is defined inside the law's test, so its type is named after the law.
async fn server(needs: Needs, marker: impl Sized) -> Option<impl Fixture> {
    // A leader renews each of its Leases: with the usual TTL, a thousand would take 1,500 writes a second.
    let holds_many = type_name_of_val(&marker).contains("a_thousand_elections");
    kubernetes::server(needs, Duration::from_secs(if holds_many { 30 } else { 2 })).await
}

conformance_tests!(|needs| server(needs, || ()));
