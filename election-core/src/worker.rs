//! Workers: tasks that repeatedly campaign, run the leader's work, stop the work and resign.
//!
//! [`builder`] collects the settings and starts the loop in [`context`]. [`lead`] implements the steps of one
//! leadership, and [`handle`] defines the handle that the application holds. [`status`] and [`guard`] let other
//! tasks act under a leadership. [`registry`] and [`tracker`] are what a coordinator keeps for its workers.

pub(crate) mod builder;
pub(crate) mod context;
pub(crate) mod elector_ext;
pub(crate) mod failure;
pub(crate) mod guard;
pub(crate) mod handle;
pub(crate) mod lead;
mod published;
pub(crate) mod registry;
pub(crate) mod signals;
pub(crate) mod status;
mod stop_timeout;
pub(crate) mod tracker;
