//! The conformance tests on one server of the current etcd release.

use election_conformance::conformance_tests;
use testkit::conformance::etcd;

conformance_tests!(etcd::single);
