//! What `elect run`, `elect cron` and `elect revoke` need to start a command, to stop it, and to know that it is dead.
//!
//! ```text
//! elect run            holds the session, and sends each new deadline through a pipe
//! └─ elect _watchdog   stops COMMAND before that deadline, whatever happens to `elect run`
//!    └─ COMMAND        started through `elect _exec`
//! ```
//!
//! `elect cron` takes the place of `elect run`, here and in the submodules, with a new watchdog for each run, and
//! beside it the witness of [`drain`]. `elect crontab` has one [`session`], and such a pair for each job that runs.

pub(crate) mod cgroup;
pub(crate) mod checkpoint_socket;
pub(crate) mod children;
pub(crate) mod dead_session;
pub(crate) mod deadline_file;
pub(crate) mod drain;
pub(crate) mod duty;
pub(crate) mod ended;
pub(crate) mod exec;
pub(crate) mod folder;
pub(crate) mod grace;
pub(crate) mod input;
pub(crate) mod live_commands;
pub(crate) mod prefixed_output;
mod procfs;
pub(crate) mod running;
pub(crate) mod session;
pub(crate) mod signals;
pub(crate) mod supervisor;
pub(crate) mod systemd;
pub(crate) mod watchdog;
