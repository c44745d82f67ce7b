//! The names that Kubernetes accepts for objects.

use sha2::{Digest, Sha256};

/// Returns the name of an election's Lease.
///
/// If the election's name is a valid Kubernetes name, the Lease has the same name. A valid name consists of
/// dot-separated parts of `a-z`, `0-9` and `-`, each of which starts and ends with a letter or a digit. Any other
/// name is simplified, and a hash is appended to keep it unique.
///
/// ```
/// use election_kubernetes::lease_name;
///
/// assert_eq!(lease_name("billing.example.com"), "billing.example.com");
/// assert!(lease_name("Billing_EU").starts_with("billing-eu-"));
/// ```
#[must_use]
pub fn lease_name(election: &str) -> String {
    if is_object_name(election) {
        return election.into();
    }
    let simplified = election.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let hash = Sha256::digest(election);
    let hash = hash[..8].iter().fold(0, |hash, byte| hash << 8 | u64::from(*byte));
    // At most 63 bytes, so that the name also fits into a label.
    format!("{simplified:.46}-{hash:016x}").trim_start_matches('-').into()
}

/// Returns whether a name is a DNS subdomain, as the names of most objects must be.
pub(crate) fn is_object_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let is_part = |part: &str| {
        !part.is_empty() && part.bytes().all(is_allowed) && !part.starts_with('-') && !part.ends_with('-')
    };
    name.len() <= 253 && name.split('.').all(is_part)
}

/// Returns whether an election is internal to the library, such as the lock of a transfer.
pub(crate) fn is_hidden(election: &str) -> bool {
    election.starts_with('.')
}
