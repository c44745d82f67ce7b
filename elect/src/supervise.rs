//! What `elect run` and `elect revoke` need to start a command, to stop it, and to know that it is dead.
//!
//! ```text
//! elect run            holds the session, and sends each new deadline through a pipe
//! └─ elect _watchdog   stops COMMAND before that deadline, whatever happens to `elect run`
//!    └─ COMMAND        started through `elect _exec`
//! ```

pub(crate) mod cgroup;
pub(crate) mod children;
pub(crate) mod dead_session;
pub(crate) mod deadline_file;
pub(crate) mod exec;
pub(crate) mod folder;
pub(crate) mod signals;
pub(crate) mod watchdog;
