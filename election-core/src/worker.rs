//! Workers: tasks that repeatedly campaign, run the leader's work, stop the work and resign.
//!
//! [`builder`] collects the settings and starts the loop in [`context`]. [`lead`] implements the steps of one
//! leadership, and [`handle`] defines the handle that the application holds.

pub(crate) mod builder;
pub(crate) mod context;
pub(crate) mod elector_ext;
pub(crate) mod failure;
pub(crate) mod handle;
pub(crate) mod lead;
mod published;
pub(crate) mod signals;
mod stop_timeout;
