//! The driver on a store in memory, in paused time.

mod adapters;
mod chaos;
mod laws;
mod rules;
mod world;
