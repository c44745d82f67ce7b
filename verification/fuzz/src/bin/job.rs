//! `cargo xtask fuzz job`
#![cfg_attr(fuzzing, no_main)]

fuzz::main!(job);
