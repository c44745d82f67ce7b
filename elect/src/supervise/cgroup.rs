//! Proves that a process that we did not start is dead, by checking that its cgroup (version 2) is empty.

use std::{
    fs,
    io::ErrorKind,
    path::{Component, Path, PathBuf},
    process,
};

use anyhow::{Context, Result, bail, ensure};
use election_core::session_file::Owner;

/// Mount points of the cgroup v2 hierarchy: on its own, or alongside cgroup v1.
const MOUNTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// Fails unless the systemd unit of `owner` contains no process other than `own`, the calling process.
pub(super) fn check_empty(owner: &Owner, own: &Owner) -> Result<()> {
    ensure!(
        owner.cgroup_namespace == own.cgroup_namespace,
        "cannot verify that the service is dead: the session file was written in another cgroup namespace"
    );
    let unit = unit(relative(&owner.cgroup)?);
    let own = relative(&own.cgroup)?;
    // A missing cgroup counts as empty, so with a wrong mount point, a live service would look dead. Use only
    // a mount under which our own cgroup lists our pid.
    let leads_to_us = |mount: &&Path| {
        mount.join("cgroup.controllers").exists()
            && processes(&mount.join(own)).is_ok_and(|pids| pids.contains(&process::id()))
    };
    let mount = MOUNTS.map(Path::new).into_iter().find(leads_to_us);
    let mount = mount.context("no cgroup2 file system is mounted at /sys/fs/cgroup")?;
    check_subtree(&mount.join(unit), &mount.join(own)).with_context(|| {
        format!(
            "the cgroup /{} is not empty (outside systemd, use `elect revoke -- COMMAND`)",
            unit.display()
        )
    })
}

fn relative(cgroup: &str) -> Result<&Path> {
    let is_plain = |path: &&Path| path.components().all(|step| matches!(step, Component::Normal(_)));
    let path = cgroup.strip_prefix('/').map(Path::new).filter(is_plain);
    path.with_context(|| format!("{cgroup:?} is not a cgroup v2 path in this namespace"))
}

/// Returns the innermost systemd unit that contains `cgroup`, or `cgroup` itself if there is no such unit.
/// With `Delegate=`, a unit's processes may be in any cgroup below the unit.
pub(super) fn unit(cgroup: &Path) -> &Path {
    let is_unit = |path: &&Path| path.extension().is_some_and(|kind| kind == "service" || kind == "scope");
    cgroup.ancestors().find(is_unit).unwrap_or(cgroup)
}

fn check_subtree(cgroup: &Path, own: &Path) -> Result<()> {
    if !own.starts_with(cgroup) {
        // `cgroup.events` describes the whole subtree atomically. A missing cgroup is empty too, because only
        // an empty cgroup can be removed, and cgroups cannot be renamed.
        return match fs::read_to_string(cgroup.join("cgroup.events")) {
            Ok(events) if events.lines().any(|line| line == "populated 0") => Ok(()),
            Ok(_) => bail!("processes are still running in {}", cgroup.display()),
            Err(error) if error.kind() == ErrorKind::NotFound && !cgroup.try_exists()? => Ok(()),
            Err(error) => Err(error.into()),
        };
    }
    let check_own_processes = || match processes(cgroup)?.into_iter().find(|pid| *pid != process::id()) {
        Some(pid) => bail!("process {pid} is still running"),
        None => Ok(()),
    };
    check_own_processes()?;
    subgroups(cgroup)?.iter().try_for_each(|subgroup| check_subtree(subgroup, own))?;
    // Check again, because a process may have moved from a child cgroup into this one during the scan.
    check_own_processes()
}

/// Returns the pids directly in `cgroup`. Processes in other pid namespaces appear as 0.
fn processes(cgroup: &Path) -> Result<Vec<u32>> {
    fs::read_to_string(cgroup.join("cgroup.procs"))?.lines().map(|pid| Ok(pid.parse()?)).collect()
}

fn subgroups(cgroup: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(cgroup)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            found.push(entry.path());
        }
    }
    Ok(found)
}
