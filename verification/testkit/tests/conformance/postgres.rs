//! The conformance tests on one PostgreSQL server.

use election_conformance::conformance_tests;
use testkit::conformance::postgres;

conformance_tests!(postgres::direct);
