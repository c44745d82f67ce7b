//! A process's session: its settings, its deadline, and the file through which a supervisor can end it.
//!
//! The task that opens and renews sessions is in [`backend`](crate::backend).

pub(crate) mod credential;
pub(crate) mod deadline;
pub mod file;
pub(crate) mod options;
pub(crate) mod shutdowns;
pub(crate) mod timing;
