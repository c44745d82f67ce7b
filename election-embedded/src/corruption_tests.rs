//! Decodes corrupt versions of every message: see [`corruption`].

use proptest::prelude::*;

use crate::testing::corruption::{self, Kind, messages};
use crate::testing::{frames, messages as sent};

fn kinds() -> Vec<Kind> {
    let stream = sent::client_messages().iter().flat_map(frames::frame).collect();
    vec![
        messages("Hello", sent::hellos()),
        messages("handshake response", sent::handshake_results()),
        messages("request", sent::client_messages()),
        messages("response", sent::server_messages()),
        Kind { name: "stream of frames", samples: vec![stream], decode: frames::read_frames, checked: false },
    ]
}

#[test]
fn corrupt_messages_cause_no_panic() {
    corruption::damage(kinds());
}

#[cfg(target_os = "linux")]
#[test]
fn corrupt_lengths_cause_no_large_allocation() {
    corruption::damage_with_little_memory("corruption_tests::corrupt_messages_cause_no_panic");
}

proptest! {
    #[test]
    fn random_bytes_cause_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        for kind in kinds() {
            (kind.decode)(&bytes).ok();
        }
    }
}
