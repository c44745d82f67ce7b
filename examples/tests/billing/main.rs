//! End-to-end tests of the billing demo, and of the guide's programs that charge customers or send mail.
#![cfg(feature = "raft")]

#[cfg(all(target_os = "linux", feature = "postgres"))]
mod delayed_write;
mod demo;
#[cfg(target_os = "linux")]
mod expired_keys;
#[cfg(target_os = "linux")]
mod fixture;
#[cfg(target_os = "linux")]
mod in_memory;
#[cfg(target_os = "linux")]
mod programs;
#[cfg(target_os = "linux")]
mod random_faults;
