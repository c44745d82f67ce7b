//! Process supervision for `elect run`, `elect cron` and `elect revoke`: starting a command, stopping it, and
//! proving that it is dead.
//!
//! ```text
//! elect run               holds the session, and sends each new deadline through a pipe
//! └─ guardian             kills COMMAND's processes if the watchdog is killed
//!    └─ elect _watchdog   stops COMMAND before that deadline, whatever happens to `elect run`
//!       └─ COMMAND        started through `elect _exec`
//! ```
//!
//! Wherever these modules say `elect run`, the same applies to `elect cron`. It starts a new watchdog for
//! each run, together with a witness process (see [`drain`]).

mod alias;
pub(crate) mod cgroup;
pub(crate) mod checkpoint_socket;
pub(crate) mod children;
pub(crate) mod dead_session;
pub(crate) mod deadline_file;
pub(crate) mod drain;
pub(crate) mod duty;
pub(crate) mod ended;
pub(crate) mod exec;
pub(crate) mod grace;
pub(crate) mod guardian;
pub(crate) mod held_locks;
pub(crate) mod input;
mod procfs;
pub(crate) mod running;
pub(crate) mod runtime_dir;
pub(crate) mod session;
pub(crate) mod signals;
pub(crate) mod supervisor;
pub(crate) mod systemd;
pub(crate) mod watchdog;
