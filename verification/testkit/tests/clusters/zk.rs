//! The laws on three ZooKeeper servers of today's release.

use election_core::conformance::conformance_tests;
use testkit::conformance::zk;

conformance_tests!(zk::ensemble);
