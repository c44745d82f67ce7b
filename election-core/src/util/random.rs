//! Random numbers from the operating system. A user-space generator would add three crates to every
//! application.

/// Returns 64 random bits, for ids and jitter. The child of a `fork` does not repeat its parent's numbers.
///
/// # Panics
/// Panics if the operating system has no source of randomness, as `HashMap::new` does.
#[must_use]
pub fn random() -> u64 {
    getrandom::u64().expect("failed to get random numbers from the operating system")
}
