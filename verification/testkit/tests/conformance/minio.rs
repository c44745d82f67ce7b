//! The conformance laws on one MinIO server.

use std::{any::type_name_of_val, time::Duration};

use election_core::conformance::{Fixture, Needs, conformance_tests};
use testkit::conformance::minio;

/// `marker` is defined inside the law's test, so its type is named after the law.
async fn server(needs: Needs, marker: impl Sized) -> Option<impl Fixture> {
    // Each poll lists all elections, and MinIO reads a file for each.
    let holds_many = type_name_of_val(&marker).contains("a_thousand_elections");
    minio::server(needs, Duration::from_secs(if holds_many { 30 } else { 3 })).await
}

conformance_tests!(|needs| server(needs, || ()));
