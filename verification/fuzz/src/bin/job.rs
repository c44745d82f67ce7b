//! The fuzz target that `cargo xtask fuzz job` runs.
#![cfg_attr(fuzzing, no_main)]

fuzz::main!(job);
