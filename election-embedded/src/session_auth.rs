//! To whom a session belongs.

use ring::digest::{Context, SHA256};

use crate::network::{Principal, SessionKey};
use crate::state_machine::KEY_BITS;

/// What tells the session.
const KEY: u128 = (1 << KEY_BITS) - 1;

/// What the group remembers of a session's key. It is written to the log in place of the key, so whoever can
/// read a member's disk cannot use what it finds there; and it says who opened the session, so that one client
/// cannot take the places of all.
///
/// With certificates the client's name is a part of it: the key alone, stolen, is worth nothing.
pub fn seal(key: SessionKey, origin: &Principal) -> u128 {
    let opener = digest(b"opener", &[origin.to_string().as_bytes()]);
    opener << KEY_BITS | session(key, origin)
}

/// Whether a seal is of this key in the hands of this origin, wherever it was used.
pub fn opens(key: SessionKey, origin: &Principal, seal: u128) -> bool {
    session(key, origin) == seal & KEY
}

fn session(key: SessionKey, origin: &Principal) -> u128 {
    let name = match origin {
        Principal::Certificate(identity) => identity.to_string(),
        // An address may change while a session lives.
        Principal::Address(_) => String::new(),
    };
    digest(b"session", &[&key.to_bytes(), name.as_bytes()]) & KEY
}

fn digest(of: &[u8], parts: &[&[u8]]) -> u128 {
    let mut context = Context::new(&SHA256);
    context.update(of);
    parts.iter().for_each(|part| context.update(part));
    let (digest, mut first) = (context.finish(), [0; 16]);
    first.copy_from_slice(&digest.as_ref()[..16]);
    u128::from_be_bytes(first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::Identity;

    #[test]
    fn only_the_same_key_in_the_same_hands_opens_it() {
        let key = SessionKey::of;
        let named = |name: &str| Principal::Certificate(Identity::Client(name.into()));
        let at = |last| Principal::Address([10, 0, 0, last].into());
        let sealed = seal(key(7), &named("a"));
        assert!(opens(key(7), &named("a"), sealed));
        assert!(!opens(key(8), &named("a"), sealed));
        assert!(!opens(key(7), &named("b"), sealed));
        assert!(!opens(key(7), &at(1), sealed));
        // A client that moves to another address keeps its session; it counts where it was opened.
        assert!(opens(key(7), &at(1), seal(key(7), &at(2))));
        let opener = |seal: u128| seal >> KEY_BITS;
        assert_ne!(opener(seal(key(7), &at(1))), opener(seal(key(7), &at(2))));
        assert_eq!(opener(seal(key(7), &at(1))), opener(seal(key(9), &at(1))));
    }
}
