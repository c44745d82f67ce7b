//! The fuzz target that `cargo xtask fuzz urls` runs.
#![cfg_attr(fuzzing, no_main)]

fuzz::main!(urls);
