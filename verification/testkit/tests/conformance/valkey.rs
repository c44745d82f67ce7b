//! The conformance tests on one Valkey server.

use election_conformance::conformance_tests;
use testkit::conformance::redis::valkey;

conformance_tests!(valkey, ignore = "extended: repeats the conformance tests of Redis on another server");
