//! `cargo xtask fuzz urls`
#![cfg_attr(fuzzing, no_main)]

fuzz::main!(urls);
