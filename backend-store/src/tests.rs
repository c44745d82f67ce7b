//! Tests of the backend on an in-memory store, with paused time.

mod adapters;
mod chaos;
mod laws;
mod rules;
mod world;
