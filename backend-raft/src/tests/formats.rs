//! Compares Raft messages and disk records with fixtures, byte for byte: see [`Format`].

use bytes::Bytes;
use election_embedded::testing::formats::Format;
use election_embedded::testing::{commands, frames};
use serde::Serialize;

use crate::store::{self, checksum};
use crate::tests::samples;

#[test]
fn raft_messages_match_the_fixture_of_the_protocol_version() {
    let mut format = Format::default();
    format.messages(&samples::raft_requests());
    format.messages(&samples::raft_responses());
    format.messages(&samples::append_errors());
    format.messages(&samples::transfer_errors());
    format.messages(&samples::payloads());
    format.compare(
        env!("CARGO_MANIFEST_DIR"),
        "raft",
        frames::VERSION.into(),
        "VERSION in network/protocol.rs",
    );
}

#[test]
fn disk_records_match_the_fixture_of_the_disk_format() {
    let mut format = Format::default();
    format.messages(&samples::payloads());
    format.messages(&commands());
    format.messages(&samples::log_changes());
    format.add("commit", encoded(&(300u128, 300u64, samples::log_changes())));
    format.add("acknowledged", encoded(&300u64.to_be_bytes()));
    format.add("snapshot", encoded(&(samples::meta(), Bytes::from_static(b"its state"))));
    format.compare(env!("CARGO_MANIFEST_DIR"), "disk", store::FORMAT, "FORMAT in store/wal.rs");
}

fn encoded(record: &impl Serialize) -> Vec<u8> {
    checksum::encode(record).unwrap()
}
