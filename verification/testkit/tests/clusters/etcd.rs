//! The conformance tests on three etcd servers of the current release.

use election_conformance::conformance_tests;
use testkit::conformance::etcd;

conformance_tests!(etcd::cluster);
