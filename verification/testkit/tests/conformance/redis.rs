//! The conformance tests on one Redis server.

use election_conformance::conformance_tests;
use testkit::conformance::redis::server;

conformance_tests!(server);
