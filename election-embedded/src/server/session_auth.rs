//! Session ownership: only the client that opened a session may use it.

use sha2::{Digest, Sha256};

use crate::network::{Principal, SessionKey};
use crate::state_machine::KEY_BITS;

/// A mask for the low bits of a session's nonce, which hold the digest of the session key.
const KEY_MASK: u128 = (1 << KEY_BITS) - 1;

/// Returns the nonce that the log stores in place of the session key, so that a member's disk reveals no
/// usable key. The nonce's high bits identify the client, for the per-client quotas.
///
/// With TLS the digest covers the client's certificate name, so a stolen key is useless on its own.
pub(crate) fn nonce(key: SessionKey, principal: &Principal) -> u128 {
    let opener = digest(b"opener", &[principal.to_string().as_bytes()]);
    opener << KEY_BITS | key_digest(key, principal)
}

/// Returns whether `principal`, presenting `key`, owns the session with this nonce.
pub(crate) fn is_owner(key: SessionKey, principal: &Principal, nonce: u128) -> bool {
    key_digest(key, principal) == nonce & KEY_MASK
}

fn key_digest(key: SessionKey, principal: &Principal) -> u128 {
    let name = match principal {
        Principal::Certificate(identity) => identity.to_string(),
        // Leave the address out of the digest, because a client's address may change during a session.
        Principal::Address(_) => String::new(),
    };
    digest(b"session", &[&key.to_bytes(), name.as_bytes()]) & KEY_MASK
}

fn digest(of: &[u8], parts: &[&[u8]]) -> u128 {
    let mut context = Sha256::new();
    context.update(of);
    parts.iter().for_each(|part| context.update(part));
    let digest = context.finalize();
    let mut first = [0; 16];
    first.copy_from_slice(&digest[..16]);
    u128::from_be_bytes(first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::Identity;

    #[test]
    fn ownership_needs_the_same_key_and_certificate_name() {
        let key = SessionKey::of;
        let named = |name: &str| Principal::Certificate(Identity::Client(name.into()));
        let at = |last| Principal::Address([10, 0, 0, last].into());
        let stored = nonce(key(7), &named("a"));
        assert!(is_owner(key(7), &named("a"), stored));
        assert!(!is_owner(key(8), &named("a"), stored));
        assert!(!is_owner(key(7), &named("b"), stored));
        assert!(!is_owner(key(7), &at(1), stored));
        // A client that changes its address keeps its session, which stays charged to the old address.
        assert!(is_owner(key(7), &at(1), nonce(key(7), &at(2))));
        let opener = |nonce: u128| nonce >> KEY_BITS;
        assert_ne!(opener(nonce(key(7), &at(1))), opener(nonce(key(7), &at(2))));
        assert_eq!(opener(nonce(key(7), &at(1))), opener(nonce(key(9), &at(1))));
    }
}
