//! `cargo xtask fuzz frames`
#![cfg_attr(fuzzing, no_main)]

fuzz::main!(frames);
