//! Warns if stopping the enclosing systemd unit would interrupt a running tick.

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

/// How long to wait for `systemctl` at startup.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Warns if the unit may have the default `KillMode`. With that mode, systemd sends SIGTERM directly to
/// COMMAND, so the tick counts as interrupted whatever its exit code.
pub(crate) async fn warn_of_kill_mode() {
    // In a terminal, the enclosing unit belongs to the terminal rather than to the job.
    let is_in_unit = env::var_os("INVOCATION_ID").is_some() && !output::has_terminal();
    let Some(Ok(Owner { cgroup, .. })) = is_in_unit.then(Owner::current) else { return };
    let unit = cgroup::unit(Path::new(&cgroup)).file_name().and_then(|name| name.to_str());
    let Some(unit) = unit.filter(|unit| unit.ends_with(".service")) else { return };
    let mut ask = Command::new("systemctl");
    ask.args(cgroup.contains("/user@").then_some("--user")).stdin(Stdio::null());
    ask.args(["show", "--value", "--property=KillMode", "--", unit]);
    // Spawn from another thread, so that `systemctl` is not mistaken for one of COMMAND's processes.
    let answer = timeout(ANSWER_WITHIN, spawn_blocking(move || ask.output())).await;
    let finding = match answer {
        Ok(Ok(Ok(answer))) if answer.stdout == b"control-group\n" => {
            "the systemd unit has `KillMode=control-group`, so"
        }
        Ok(Ok(Ok(answer))) if answer.status.success() => return,
        _ => "cannot read the systemd unit's `KillMode`; with the default,",
    };
    tracing::warn!(
        unit,
        "{finding} stopping the unit interrupts a running tick, which may run again even if it finishes: set `KillMode=mixed`"
    );
}
