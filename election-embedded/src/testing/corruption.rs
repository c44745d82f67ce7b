//! Feeds corrupt input to decoders. A decoder may return an error or a different value, but must never panic or
//! allocate much memory.

use std::process::Command as Process;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::frames;

/// Decodes bytes, and discards the value.
pub type Decoder = fn(&[u8]) -> Result<(), String>;

/// Valid encodings of one type, and their decoder.
pub struct Kind {
    /// The name of the type.
    pub name: &'static str,
    /// The encodings.
    pub samples: Vec<Vec<u8>>,
    /// The decoder.
    pub decode: Decoder,
    /// Whether every corruption must be detected.
    pub checked: bool,
}

/// Returns the encodings of `samples` together with their type's decoder.
pub fn messages<T: Serialize + DeserializeOwned>(name: &'static str, samples: Vec<T>) -> Kind {
    let samples = samples.iter().map(|sample| postcard::to_vec(sample).unwrap()).collect();
    let decode = |bytes: &[u8]| frames::decode::<T>(bytes).map(drop).map_err(|error| error.to_string());
    Kind { name, samples, decode, checked: false }
}

/// Returns corrupted copies of `sample`, with bit flips, truncations, and wrong length prefixes.
fn mangled(sample: &[u8]) -> impl Iterator<Item = Vec<u8>> + '_ {
    let flipped = (0..sample.len() * 8).map(|bit| {
        let mut copy = sample.to_vec();
        copy[bit / 8] ^= 1 << (bit % 8);
        copy
    });
    let cut = (0..sample.len()).map(|end| sample[..end].to_vec());
    // Insert a length that announces four or eight gigabytes.
    let huge: [&[u8]; 3] =
        [&[0xff; 9], &[0xff, 0xff, 0xff, 0xff, 0x0f], &[0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x40]];
    let swollen = (0..sample.len()).flat_map(move |at| {
        huge.map(|number| {
            let mut copy = sample.to_vec();
            copy.splice(at..=at, number.iter().copied());
            copy
        })
    });
    flipped.chain(cut).chain(swollen)
}

/// Decodes every corrupted copy of every sample.
///
/// # Panics
/// Panics if a `checked` type accepts a corrupted copy, or if a type detects no corruption at all.
pub fn damage(kinds: Vec<Kind>) {
    for Kind { name, samples, decode, checked } in kinds {
        let mut errors = 0;
        for sample in samples {
            decode(&sample).unwrap_or_else(|error| panic!("cannot decode an intact {name}: {error}"));
            for bytes in mangled(&sample) {
                match decode(&bytes) {
                    Ok(()) => assert!(!checked, "a corrupt {name} was decoded without an error: {bytes:?}"),
                    Err(error) => {
                        errors += 1;
                        assert!(
                            error.contains("malformed message")
                                || error.contains("message is larger than")
                                || error.contains("bytes remaining on stream")
                                || error.contains("a damaged record"),
                            "{name}: {error}"
                        );
                    }
                }
            }
        }
        assert!(errors > 0, "no corruption of a {name} was detected");
    }
}

/// Runs the named test in a process limited to one gigabyte, where allocating for a corrupt length prefix would abort.
///
/// # Panics
/// Panics if the test fails in that process.
pub fn damage_with_little_memory(test: &str) {
    let own = std::env::current_exe().unwrap();
    let ran = Process::new("sh")
        .args(["-c", "ulimit -v 1000000 && exec \"$0\" \"$@\""])
        .arg(own)
        .args(["--exact", test, "--test-threads", "1"])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&ran.stdout);
    assert!(
        ran.status.success() && said.contains("1 passed"),
        "{said}{}",
        String::from_utf8_lossy(&ran.stderr)
    );
}
