//! A process's session: its settings, its deadline, and the files through which another process can end it.
//!
//! The task that opens and renews sessions is in [`backend`](crate::backend).

pub(crate) mod credential;
pub(crate) mod deadline;
pub mod file;
#[cfg_attr(not(target_os = "linux"), path = "session/lock_file/unsupported.rs")]
pub(crate) mod lock_file;
pub(crate) mod options;
pub(crate) mod shutdowns;
pub(crate) mod timing;
