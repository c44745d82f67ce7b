//! The proof of death for a process that we did not start: no process is left in its cgroup (version 2).

use std::{
    fs,
    io::ErrorKind,
    path::{Component, Path, PathBuf},
    process,
};

use anyhow::{Context, Result, bail, ensure};
use election_core::session_file::Owner;

/// Where the hierarchy is mounted: alone, or beside those of version 1.
const MOUNTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

/// Fails unless the unit of `owner` has no process but `own`, the calling one.
pub(super) fn check_empty(owner: &Owner, own: &Owner) -> Result<()> {
    ensure!(
        owner.cgroup_namespace == own.cgroup_namespace,
        "the file was written in another cgroup namespace"
    );
    let unit = unit(relative(&owner.cgroup)?);
    let own = relative(&own.cgroup)?;
    // A missing cgroup counts as empty, so a wrong mount point would give a false proof. Use only a mount under which
    // our own cgroup lists our pid.
    let leads_to_us = |mount: &&Path| {
        mount.join("cgroup.controllers").exists()
            && processes(&mount.join(own)).is_ok_and(|pids| pids.contains(&process::id()))
    };
    let mount = MOUNTS.map(Path::new).into_iter().find(leads_to_us);
    let mount = mount.context("no cgroup2 file system is mounted at /sys/fs/cgroup")?;
    check_subtree(&mount.join(unit), &mount.join(own)).with_context(|| {
        format!(
            "the cgroup /{} is not empty (outside of systemd, use `elect revoke -- COMMAND`)",
            unit.display()
        )
    })
}

fn relative(cgroup: &str) -> Result<&Path> {
    let is_plain = |path: &&Path| path.components().all(|step| matches!(step, Component::Normal(_)));
    let path = cgroup.strip_prefix('/').map(Path::new).filter(is_plain);
    path.with_context(|| format!("{cgroup:?} is not a cgroup of version 2 in this namespace"))
}

/// The innermost systemd unit around a cgroup, or else the cgroup. With `Delegate=`, the processes of a unit may be in
/// any cgroup below it.
pub(super) fn unit(cgroup: &Path) -> &Path {
    let is_unit = |path: &&Path| path.extension().is_some_and(|kind| kind == "service" || kind == "scope");
    cgroup.ancestors().find(is_unit).unwrap_or(cgroup)
}

fn check_subtree(cgroup: &Path, own: &Path) -> Result<()> {
    if !own.starts_with(cgroup) {
        // One atomic answer for the whole subtree. Only an empty cgroup can be removed, and none can be renamed.
        return match fs::read_to_string(cgroup.join("cgroup.events")) {
            Ok(events) if events.lines().any(|line| line == "populated 0") => Ok(()),
            Ok(_) => bail!("processes run in {}", cgroup.display()),
            Err(error) if error.kind() == ErrorKind::NotFound && !cgroup.try_exists()? => Ok(()),
            Err(error) => Err(error.into()),
        };
    }
    let check_own_processes = || match processes(cgroup)?.into_iter().find(|pid| *pid != process::id()) {
        Some(pid) => bail!("process {pid} runs in it"),
        None => Ok(()),
    };
    check_own_processes()?;
    subgroups(cgroup)?.iter().try_for_each(|subgroup| check_subtree(subgroup, own))?;
    // A process may have moved up meanwhile.
    check_own_processes()
}

/// The processes in the cgroup itself. Those of other pid namespaces are 0.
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
