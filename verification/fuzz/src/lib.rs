//! The fuzzers of `cargo xtask fuzz`. In each module, `seeds` returns the initial corpus, and `check` panics
//! if an input violates a property.

pub mod frames;
pub mod job;
pub mod urls;

use std::path::Path;
use std::{env, fs};

use peak_alloc::PeakAlloc;

/// What an input of a few KiB may allocate at a time, in bytes. serde reserves up to one MiB for each nested list.
const MAX_MEMORY: usize = 8 * 1024 * 1024;

/// Makes a program of a module.
#[macro_export]
macro_rules! main {
    ($module:ident) => {
        #[global_allocator]
        static ALLOCATOR: peak_alloc::PeakAlloc = peak_alloc::PeakAlloc;

        #[cfg(fuzzing)]
        libfuzzer_sys::fuzz_target!(init: $crate::write_seeds($crate::$module::seeds), |input: &[u8]| {
            $crate::with_bounded_memory($crate::$module::check, input)
        });

        #[cfg(not(fuzzing))]
        fn main() -> Result<(), &'static str> {
            Err("this build lacks libFuzzer: run `cargo xtask fuzz`")
        }
    };
}

/// Writes the seeds into the folder `FUZZ_CORPUS`, if that is set.
pub fn write_seeds(seeds: fn() -> Vec<Vec<u8>>) {
    let Some(corpus) = env::var_os("FUZZ_CORPUS") else { return };
    for (number, seed) in seeds().iter().enumerate() {
        fs::write(Path::new(&corpus).join(format!("seed-{number}")), seed).unwrap();
    }
}

/// Checks an input, and that it takes little memory. libFuzzer's own limit on allocations needs a sanitizer.
pub fn with_bounded_memory(check: fn(&[u8]), input: &[u8]) {
    let before = PeakAlloc.current_usage();
    PeakAlloc.reset_peak_usage();
    check(input);
    let used = PeakAlloc.peak_usage().saturating_sub(before);
    assert!(used <= MAX_MEMORY, "an input of {} bytes has allocated {used} bytes", input.len());
}
