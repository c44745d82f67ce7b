//! The laws on one server of the oldest etcd that we support.

use election_conformance::conformance_tests;
use testkit::conformance::etcd;

conformance_tests!(etcd::oldest);
