//! The conformance tests on one MinIO server.

use std::time::Duration;

use election_conformance::{Fixture, Needs, conformance_tests};
use testkit::conformance::minio;

async fn server(needs: Needs) -> impl Fixture {
    // Each poll lists all elections, and MinIO reads a file for each.
    minio::server(needs, Duration::from_secs(if needs == Needs::Alone { 30 } else { 3 })).await
}

// S3 has no watches that could leak.
conformance_tests!(
    server,
    without = [leaks],
    ignore = "extended: downloads MinIO, and takes minutes because the backend polls"
);
