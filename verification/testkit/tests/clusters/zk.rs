//! The conformance tests on three ZooKeeper servers of the current release.

use election_conformance::conformance_tests;
use testkit::conformance::zk;

conformance_tests!(zk::ensemble);
