//! Random numbers, straight from the system: a generator would cost every application three more crates.

/// Returns 64 random bits, for ids and jitter. The child of a `fork` does not repeat its parent's.
///
/// # Panics
/// If the system has no source of randomness, as a `HashMap` does.
#[must_use]
pub fn random() -> u64 {
    getrandom::u64().expect("the system gives no random numbers")
}
