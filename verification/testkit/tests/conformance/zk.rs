//! The laws on one server of the oldest ZooKeeper that we support.

use election_conformance::conformance_tests;
use testkit::conformance::zk;

conformance_tests!(zk::oldest);
