//! Workers: tasks that campaign, run the leader's work, stop it and resign, again and again.
//!
//! A [`builder`] collects the settings, and starts the loop in [`context`]. [`lead`] has the steps of one leadership, and
//! [`handle`] is what the application holds.

pub(crate) mod builder;
pub(crate) mod context;
pub(crate) mod elector_ext;
pub(crate) mod failure;
pub(crate) mod handle;
pub(crate) mod lead;
mod published;
pub(crate) mod signals;
mod stop_timeout;
