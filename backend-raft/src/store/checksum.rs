//! Records on disk: a CRC-32, then the value in postcard's encoding.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The length of the checksum.
pub(super) const CHECKSUM: usize = 4;
/// Initial capacity, enough for most records.
const CAPACITY: usize = 128;

/// Encodes a record.
pub(crate) fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let mut record = Vec::with_capacity(CAPACITY);
    record.extend([0; CHECKSUM]);
    postcard::to_extend(value, &mut record).map_err(io::Error::other)?;
    let sum = crc32fast::hash(&record[CHECKSUM..]);
    record[..CHECKSUM].copy_from_slice(&sum.to_be_bytes());
    Ok(record)
}

/// Decodes a record, and fails if its checksum does not match.
pub(crate) fn decode<T: DeserializeOwned>(record: &[u8]) -> io::Result<T> {
    let damaged = |why: &str| io::Error::new(io::ErrorKind::InvalidData, format!("a damaged record: {why}"));
    let (sum, body) = record.split_first_chunk::<CHECKSUM>().ok_or_else(|| damaged("too short"))?;
    let matches = crc32fast::hash(body) == u32::from_be_bytes(*sum);
    if !matches {
        return Err(damaged("its checksum does not match"));
    }
    postcard::from_bytes(body).map_err(|error| damaged(&format!("{error:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_is_noticed() {
        let record = encode(&(7u64, "seven".to_owned())).unwrap();
        assert_eq!(decode::<(u64, String)>(&record).unwrap(), (7, "seven".into()));
        for bit in 0..record.len() * 8 {
            let mut damaged = record.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(decode::<(u64, String)>(&damaged).is_err(), "bit {bit}");
        }
    }
}
