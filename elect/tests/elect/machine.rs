//! [`Machine`] simulates a server with Linux namespaces. A test can install files on it and boot systemd.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use testkit::{WorkDir, need, process::children, until};

use crate::support::{ELECT, PATIENCE, Running, finish};

/// A script that runs in new mount and UTS namespaces. Writes to /etc, /usr, /var and /run stay in memory.
const ENTER: &str = r#"set -eu
echo "$NAME" > /proc/sys/kernel/hostname
mount -t tmpfs -o mode=755 none /run
# The tests' folders may be in /var/tmp, so that stays shared.
mkdir /run/tmp && mount --bind /var/tmp /run/tmp
for folder in etc usr var; do
    own=/run/overlay/$folder && mkdir -p $own/upper $own/work
    mount -t overlay -o lowerdir=/$folder,upperdir=$own/upper,workdir=$own/work none /$folder
done
mount --bind /run/tmp /var/tmp
# The real machine's jobs must not run here.
rm -rf /etc/crontab /etc/cron.d/* /var/spool/cron/crontabs/* /usr/bin/elect
cp -r "$FILES"/. /
echo "$NAME" > /etc/hostname
if [ -n "$ELECT" ]; then touch /usr/bin/elect && mount --bind "$ELECT" /usr/bin/elect; fi
exec "$@""#;

/// A script that runs as PID 1 of new PID and cgroup namespaces, and then executes systemd. This systemd sees
/// only the units in [`UNITS`], and cannot change the real machine's kernel settings, cgroups or console.
const BOOT: &str = r#"set -eu
mount --bind -o ro /proc/sys /proc/sys
mount -o remount,bind,ro /sys
mount -t tmpfs none /sys/fs/cgroup && mount -t cgroup2 none /sys/fs/cgroup
if [ -e /dev/console ]; then mount --bind /dev/null /dev/console; fi
for target in sysinit basic; do printf '[Unit]\nDefaultDependencies=no\n' > $UNITS/$target.target; done
exec setpriv --bounding-set -sys_module,-sys_time,-net_admin \
    env -i container=other SYSTEMD_UNIT_PATH=$UNITS SYSTEMD_GENERATOR_PATH=/none \
    /lib/systemd/systemd --system --unit=basic.target --log-target=null"#;

/// Where a test installs its units.
pub(crate) const UNITS: &str = "/etc/test-units";

/// A simulated machine: a host name, and files that are added to those of the real machine.
pub(crate) struct Machine {
    name: String,
    files: WorkDir,
    has_elect: bool,
}

impl Machine {
    /// Creates a machine with `/usr/bin/elect` installed.
    pub(crate) fn new(name: &str) -> Result<Self> {
        Ok(Self { name: name.to_owned(), files: WorkDir::new("machine-")?, has_elect: true })
    }

    pub(crate) fn without_elect(self) -> Self {
        Self { has_elect: false, ..self }
    }

    /// Adds a file below /etc or /usr. The file is executable if `text` starts with `#!`.
    pub(crate) fn install(&self, path: &str, text: &str) -> Result<()> {
        let path = self.files.path().join(path.trim_start_matches('/'));
        fs::create_dir_all(path.parent().context("a file in no folder")?)?;
        fs::write(&path, text)?;
        let mode = if text.starts_with("#!") { 0o755 } else { 0o644 };
        Ok(fs::set_permissions(path, fs::Permissions::from_mode(mode))?)
    }

    /// Returns a command that starts a fresh instance of the machine and runs `arguments` as its PID 1. When
    /// the command ends, so do all processes of the machine.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "--cgroup", "--pid", "--kill-child", "--mount-proc"]);
        command.args(["sh", "-c", ENTER, "sh"]).args(arguments);
        command.env("NAME", &self.name).env("FILES", self.files.path());
        command.env("ELECT", if self.has_elect { ELECT } else { "" });
        command.env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        command
    }

    pub(crate) async fn boot(self) -> Result<Systemd> {
        let cgroup = Cgroup::new(self.files.path())?;
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo 0 > "$0/cgroup.procs" && exec "$@""#]).arg(&cgroup.0);
        let command = around(command, self.command(&["sh", "-c", BOOT]).env("UNITS", UNITS));
        let systemd = Systemd { process: Running::start(&command)?, _cgroup: cgroup, _machine: self };
        until("systemd to boot", PATIENCE, || async {
            ensure!(systemd.process.exit_status()?.is_none(), "no systemd: {}", systemd.process.stderr());
            // Until PID 1 is systemd, its /run may still be the real machine's, which contains the socket of
            // the real systemd.
            let name = systemd.pid().and_then(|pid| fs::read_to_string(format!("/proc/{pid}/comm")).ok());
            if name.as_deref() != Some("systemd\n") {
                return Ok(None);
            }
            Ok(systemd.systemctl(&["is-active", "basic.target"]).await.ok())
        })
        .await?;
        Ok(systemd)
    }
}

/// Appends `inner` to the arguments of `outer`, and copies its environment variables to `outer`.
pub(crate) fn around(mut outer: Command, inner: &Command) -> Command {
    outer.arg(inner.get_program()).args(inner.get_args());
    for (name, value) in inner.get_envs() {
        match value {
            Some(value) => outer.env(name, value),
            None => outer.env_remove(name),
        };
    }
    outer
}

/// A machine that runs systemd. Dropping this value stops the machine.
pub(crate) struct Systemd {
    process: Running,
    _cgroup: Cgroup,
    _machine: Machine,
}

impl Systemd {
    fn pid(&self) -> Option<u32> {
        children(self.process.id()).first().copied()
    }

    /// Runs `systemctl` on the machine, and returns its standard output.
    pub(crate) async fn systemctl(&self, arguments: &[&str]) -> Result<String> {
        let pid = self.pid().context("systemd has ended")?.to_string();
        let mut command = Command::new("nsenter");
        command.args(["--target", &pid, "--mount", "--pid", "--cgroup", "systemctl"]).args(arguments);
        let ended = finish(&command).await?;
        ensure!(ended.code == Some(0), "systemctl {arguments:?}: {ended:?}");
        Ok(ended.stdout.trim().to_owned())
    }
}

/// A child of this process's cgroup. Dropping this value removes the cgroup and its descendants.
pub(crate) struct Cgroup(pub(crate) PathBuf);

impl Cgroup {
    pub(crate) fn new(named_after: &Path) -> Result<Self> {
        let own = need::own_cgroup().context("in no cgroup of version 2")?;
        let folder = own.join(named_after.file_name().context("a folder without a name")?);
        fs::create_dir(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        Ok(Self(folder))
    }

    /// Kills the cgroup's processes, and removes the cgroup.
    pub(crate) fn remove(&self) {
        fn remove(folder: &Path) -> bool {
            let mut inner = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
            inner.all(|path| !path.is_dir() || remove(&path)) && fs::remove_dir(folder).is_ok()
        }
        let _ = fs::write(self.0.join("cgroup.kill"), "1");
        for _ in 0..1000 {
            if !self.0.exists() || remove(&self.0) {
                return;
            }
            thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        self.remove();
    }
}
