//! The conformance tests on one server of the oldest supported etcd release.

use election_conformance::conformance_tests;
use testkit::conformance::etcd;

conformance_tests!(
    etcd::oldest,
    ignore = "extended: repeats the conformance tests on another server version"
);
