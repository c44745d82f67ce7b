//! Installing Debian packages, and unpacking those of another release.

use std::{
    env, fs,
    io::{IsTerminal, stdin},
    path::Path,
};

use anyhow::{Result, bail, ensure};

use crate::run::{Run, on_path};

/// Another apt may be at work, e.g. the one that upgrades a fresh cloud machine by itself.
const LOCK_TIMEOUT: &str = "DPkg::Lock::Timeout=300";

/// What Debian signs its archive with; Ubuntu has a package of it, too.
pub(super) const DEBIAN_KEYS: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// Installs packages, as root or through sudo.
pub(super) fn install(packages: &[&str]) -> Result<()> {
    if on_path("apt-get").is_none() {
        bail!("there is no apt-get here; install what these Debian packages hold: {}", packages.join(" "));
    }
    let command = || {
        let options =
            ["install", "-y", "--no-install-recommends", "-o", "Dpkg::Use-Pty=0", "-o", LOCK_TIMEOUT];
        options.into_iter().chain(packages.iter().copied())
    };
    let Some(apt) = Apt::with_rights() else {
        bail!("as root, run: apt-get update && apt-get {}", command().collect::<Vec<_>>().join(" "));
    };
    if !has_lists() {
        apt.update();
    } else if apt.run(command()).is_ok() {
        return Ok(());
    } else {
        // Stale package lists name versions that the archive no longer has.
        apt.update();
    }
    apt.run(command())
}

/// Unpacks packages of that Debian release into a new folder, without what they depend on, and returns their versions. The
/// lists and the packages are kept apart from the machine's own, so nothing there changes.
pub(super) fn unpack(packages: &[&str], release: &str, folder: &Path) -> Result<Vec<String>> {
    ensure!(on_path("apt-get").is_some(), "there is no apt-get here");
    let _ = fs::remove_dir_all(folder);
    fs::create_dir_all(folder.join("lists/partial"))?;
    let folder = env::current_dir()?.join(folder);
    let sources = folder.join("debian.sources");
    let archive = archive();
    fs::write(
        &sources,
        format!(
            "Types: deb\nURIs: {archive}\nSuites: {release}\nComponents: main\nTargets: Packages\nLanguages: none\n\
             Signed-By: {DEBIAN_KEYS}\n"
        ),
    )?;
    let apt = |arguments: &[&str]| {
        let settings = [
            ("Dir::Etc::sourcelist", sources.display().to_string()),
            ("Dir::Etc::sourceparts", "/dev/null".to_owned()),
            ("Dir::State::lists", folder.join("lists").display().to_string()),
            ("Dir::Cache::pkgcache", String::new()),
            ("Dir::Cache::srcpkgcache", String::new()),
            ("Acquire::Retries", "3".to_owned()),
            // apt's sandbox user may have no access to this folder.
            ("APT::Sandbox::User", "root".to_owned()),
        ];
        let settings = settings.iter().map(|(name, value)| format!("-o{name}={value}"));
        // apt-get downloads into its working directory.
        let at = format!("--chdir={}", folder.display());
        Run::new("env").args([&at, "apt-get"]).args(settings).args(arguments).succeed()
    };
    apt(&["update"])?;
    let named: Vec<String> = packages.iter().map(|package| format!("{package}/{release}")).collect();
    apt(&[&["download"], &named.iter().map(String::as_str).collect::<Vec<_>>()[..]].concat())?;
    let mut versions = Vec::new();
    for file in fs::read_dir(&folder)?.flatten().map(|file| file.path()) {
        if file.extension().is_some_and(|extension| extension == "deb") {
            Run::new("dpkg").args(["-x".as_ref(), file.as_path(), &folder]).succeed()?;
            // Named `package_version_architecture.deb`.
            let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
            versions.push(name.split('_').take(2).collect::<Vec<_>>().join(" "));
            fs::remove_file(file)?;
        }
    }
    ensure!(versions.len() == packages.len(), "apt-get has downloaded {versions:?} only, of {packages:?}");
    versions.sort();
    Ok(versions)
}

/// The Debian archive that this machine uses, or else the public one.
fn archive() -> String {
    let lists =
        Run::new("apt-get").args(["indextargets", "--format", "$(ORIGIN)/$(LABEL) $(REPO_URI)"]).output();
    let lists = lists.unwrap_or_default();
    // Security updates have another label, and an archive of their own.
    let own = lists.lines().find_map(|line| line.strip_prefix("Debian/Debian "));
    own.unwrap_or("http://deb.debian.org/debian").to_owned()
}

#[derive(Clone, Copy)]
struct Apt {
    sudo: bool,
}

impl Apt {
    fn with_rights() -> Option<Self> {
        if Run::new("id").args(["-u"]).output().is_ok_and(|id| id.trim() == "0") {
            return Some(Self { sudo: false });
        }
        // With a terminal, sudo can ask for the password.
        let usable = on_path("sudo").is_some()
            && (stdin().is_terminal() || Run::new("sudo").args(["-n", "true"]).try_quietly());
        usable.then_some(Self { sudo: true })
    }

    fn run<'a>(self, arguments: impl Iterator<Item = &'a str>) -> Result<()> {
        let no_questions = "DEBIAN_FRONTEND=noninteractive";
        // sudo drops the proxy variables unless asked to keep them.
        let sudo = ["--preserve-env=http_proxy,https_proxy,no_proxy", "env"];
        let program = if self.sudo { Run::new("sudo").args(sudo) } else { Run::new("env") };
        program.args([no_questions, "apt-get"]).args(arguments).succeed()
    }

    /// May fail because of one unreachable archive; the installation is tried anyway.
    fn update(self) {
        if let Err(error) = self.run(["update", "-o", LOCK_TIMEOUT].into_iter()) {
            println!("going on without: {error:#}");
        }
    }
}

/// A fresh container has no package lists at all.
fn has_lists() -> bool {
    let lists = fs::read_dir("/var/lib/apt/lists").into_iter().flatten().flatten();
    lists.map(|list| list.file_name()).any(|name| name.to_string_lossy().contains("Packages"))
}
