//! Test support: sample messages, fake members, certificates, golden files and corruption.

pub mod certificates;
pub mod corruption;
pub mod disk;
pub mod formats;
pub mod frames;
pub mod members;
pub mod messages;

pub use messages::{boot, commands, state};
