//! Compares the encoding of every message with a golden file: see [`Format`].

use crate::testing::formats::Format;
use crate::testing::{frames, messages};

#[test]
fn the_wire_format_matches_the_protocol_version() {
    let mut format = Format::default();
    format.messages(&messages::hellos());
    format.messages(&messages::senders());
    format.messages(&messages::handshake_results());
    format.messages(&messages::refused());
    format.messages(&messages::client_messages());
    format.messages(&messages::requests());
    format.messages(&messages::changes());
    format.messages(&messages::commands());
    format.messages(&messages::server_messages());
    format.messages(&messages::responses());
    format.messages(&messages::outcomes());
    format.messages(&messages::refusals());
    format.messages(&messages::failures());
    format.messages(&messages::items());
    format.messages(&messages::session_events());
    format.add("state", messages::state_with_members().encode().unwrap());
    format.add("state-with-checkpoint", messages::state_with_checkpoint().encode().unwrap());
    format.add("frame", frames::frame(&messages::hellos()[0]));
    format.compare(
        env!("CARGO_MANIFEST_DIR"),
        "protocol",
        frames::VERSION.into(),
        "VERSION in network/protocol.rs",
    );
}

#[test]
fn a_variant_without_a_sample_is_noticed() {
    let some = || Format::default().messages(&messages::refusals()[1..]);
    let panic = std::panic::catch_unwind(some).unwrap_err();
    let says = panic.downcast_ref::<String>().unwrap();
    assert!(says.contains("Refusal::{Name}"), "{says}");
}
