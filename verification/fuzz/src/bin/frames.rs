//! The fuzz target that `cargo xtask fuzz frames` runs.
#![cfg_attr(fuzzing, no_main)]

fuzz::main!(frames);
