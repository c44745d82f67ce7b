//! The warning for a systemd unit whose stop would interrupt a tick.

use std::{
    env,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use election_core::session_file::Owner;
use tokio::{task::spawn_blocking, time::timeout};

use super::cgroup;
use crate::output;

/// How long systemd may delay the start.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// With the default `KillMode`, COMMAND gets SIGTERM at once. Its tick then counts as interrupted, however it ends.
pub(crate) async fn warn_of_kill_mode() {
    // A terminal's own unit is not the job's.
    let is_in_unit = env::var_os("INVOCATION_ID").is_some() && !output::has_terminal();
    let Some(Ok(Owner { cgroup, .. })) = is_in_unit.then(Owner::current) else { return };
    let unit = cgroup::unit(Path::new(&cgroup)).file_name().and_then(|name| name.to_str());
    let Some(unit) = unit.filter(|unit| unit.ends_with(".service")) else { return };
    let mut ask = Command::new("systemctl");
    ask.args(cgroup.contains("/user@").then_some("--user")).stdin(Stdio::null());
    ask.args(["show", "--value", "--property=KillMode", "--", unit]);
    // On another thread, so that it is not taken for a process of COMMAND.
    let answer = timeout(ANSWER_WITHIN, spawn_blocking(move || ask.output())).await;
    let finding = match answer {
        Ok(Ok(Ok(answer))) if answer.stdout == b"control-group\n" => {
            "the unit has KillMode=control-group, so"
        }
        Ok(Ok(Ok(answer))) if answer.status.success() => return,
        _ => "systemctl does not tell the unit's KillMode. With the default,",
    };
    tracing::warn!(
        unit,
        "{finding} a stop interrupts the tick that runs, and it may run twice even if it finishes: set KillMode=mixed"
    );
}
