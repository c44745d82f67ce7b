//! The conformance tests on one server of the oldest supported ZooKeeper release.

use election_conformance::conformance_tests;
use testkit::conformance::zk;

conformance_tests!(zk::oldest);
