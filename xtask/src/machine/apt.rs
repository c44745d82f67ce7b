//! Installs Debian packages, or unpacks packages from another Debian release without installing them.

use std::{
    env, fs,
    io::{IsTerminal, stdin},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};

use crate::run::{Run, on_path};

/// Another apt may be at work, e.g. the one that upgrades a fresh cloud machine by itself.
const LOCK_TIMEOUT: &str = "DPkg::Lock::Timeout=300";

/// What Debian signs its archive with; Ubuntu has a package of it, too.
pub(super) const DEBIAN_KEYS: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// The variable with the URL of a Debian archive, for a machine whose sources have none, such as Ubuntu.
const MIRROR: &str = "DEBIAN_MIRROR";

/// Installs packages, as root or through sudo.
pub(super) fn install(packages: &[&str]) -> Result<()> {
    if on_path("apt-get").is_none() {
        bail!("there is no apt-get here; install what these Debian packages hold: {}", packages.join(" "));
    }
    let command = || {
        let options =
            ["install", "-y", "-qq", "--no-install-recommends", "-o", "Dpkg::Use-Pty=0", "-o", LOCK_TIMEOUT];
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

/// Unpacks packages of that Debian release into a new folder, without what they depend on, and returns their versions.
pub(super) fn unpack(packages: &[&str], release: &str, folder: &Path) -> Result<Vec<String>> {
    Archive::of_packages(release, folder)?.unpack(packages)
}

/// One Debian release. Its lists and downloads are kept in a folder of their own, so nothing on the machine changes.
pub(super) struct Archive {
    release: String,
    folder: PathBuf,
}

impl Archive {
    /// Empties the folder, and fetches the list of binary packages.
    pub(super) fn of_packages(release: &str, folder: &Path) -> Result<Self> {
        ensure!(on_path("apt-get").is_some(), "there is no apt-get here");
        let mirror = mirror()?;
        let _ = fs::remove_dir_all(folder);
        fs::create_dir_all(folder.join("lists/partial"))?;
        let sources = format!(
            "Types: deb\nTargets: Packages\nLanguages: none\nURIs: {mirror}\n\
             Suites: {release}\nComponents: main\nSigned-By: {DEBIAN_KEYS}\n"
        );
        fs::write(folder.join("debian.sources"), sources)?;
        let archive = Self { release: release.to_owned(), folder: env::current_dir()?.join(folder) };
        archive.apt().args(["update"]).install()?;
        Ok(archive)
    }

    fn apt(&self) -> Run {
        let settings = [
            ("Dir::Etc::sourcelist", self.folder.join("debian.sources").display().to_string()),
            ("Dir::Etc::sourceparts", "/dev/null".to_owned()),
            ("Dir::State::lists", self.folder.join("lists").display().to_string()),
            // As if nothing were installed.
            ("Dir::State::status", "/dev/null".to_owned()),
            ("Dir::Cache::pkgcache", String::new()),
            ("Dir::Cache::srcpkgcache", String::new()),
            ("Acquire::Retries", "3".to_owned()),
            // apt's sandbox user may have no access to this folder.
            ("APT::Sandbox::User", "root".to_owned()),
        ];
        let settings = settings.iter().map(|(name, value)| format!("-o{name}={value}"));
        // apt-get downloads into its working directory.
        Run::new("apt-get").current_dir(&self.folder).args(settings)
    }

    /// The names of a package and of all that it depends on.
    pub(super) fn with_dependencies(&self, package: &str) -> Result<Vec<String>> {
        let plan = self.apt().args(["install", "--simulate", "--no-install-recommends", package]).output()?;
        let names = plan.lines().filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
        Ok(names.map(str::to_owned).collect())
    }

    /// Unpacks packages into the folder, and returns their versions.
    pub(super) fn unpack(&self, packages: &[&str]) -> Result<Vec<String>> {
        let named = packages.iter().map(|package| format!("{package}/{}", self.release));
        self.apt().args(["download"]).args(named).install()?;
        let mut versions = Vec::new();
        for file in self.downloads()? {
            Run::new("dpkg").args(["-x".as_ref(), file.as_path(), &self.folder]).output()?;
            // Named `package_version_architecture.deb`.
            let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
            versions.push(name.split('_').take(2).collect::<Vec<_>>().join(" "));
            fs::remove_file(file)?;
        }
        ensure!(
            versions.len() == packages.len(),
            "apt-get has downloaded {versions:?} only, of {packages:?}"
        );
        versions.sort();
        Ok(versions)
    }

    fn downloads(&self) -> Result<Vec<PathBuf>> {
        let files = fs::read_dir(&self.folder)?.flatten().map(|file| file.path());
        Ok(files.filter(|file| file.to_string_lossy().ends_with(".deb")).collect())
    }
}

/// The Debian archive that [`MIRROR`] names, or else the one among this machine's sources.
fn mirror() -> Result<String> {
    if let Some(mirror) = env::var(MIRROR).ok().filter(|mirror| !mirror.is_empty()) {
        return Ok(mirror);
    }
    // Only its list says who publishes a source.
    if !has_lists()
        && let Some(apt) = Apt::with_rights()
    {
        apt.update();
    }
    let format = "$(ORIGIN)/$(LABEL) $(REPO_URI)";
    debian_among(&Run::new("apt-get").args(["indextargets", "--format", format]).output()?)
}

fn debian_among(sources: &str) -> Result<String> {
    // Security updates have another label, and an archive of their own.
    let own = sources.lines().find_map(|line| line.strip_prefix("Debian/Debian "));
    own.map(str::to_owned).with_context(|| {
        format!(
            "apt knows no Debian archive on this machine: on Debian run `apt-get update`, and elsewhere set {MIRROR} \
             to the URL of a Debian mirror"
        )
    })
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
        program.args([no_questions, "apt-get"]).args(arguments).install()
    }

    /// May fail because of one unreachable archive; the installation is tried anyway.
    fn update(self) {
        if let Err(error) = self.run(["update", "-o", LOCK_TIMEOUT].into_iter()) {
            println!("cannot update the package lists: {error:#}");
        }
    }
}

/// A fresh container has no package lists at all.
fn has_lists() -> bool {
    let lists = fs::read_dir("/var/lib/apt/lists").into_iter().flatten().flatten();
    lists.map(|list| list.file_name()).any(|name| name.to_string_lossy().contains("Packages"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_archive_is_the_machines_own_or_there_is_none() {
        let debian =
            "Debian/Debian-Security http://a.example/security/\nDebian/Debian http://a.example/debian/\n";
        assert_eq!(debian_among(debian).unwrap(), "http://a.example/debian/");
        let error = debian_among("Ubuntu/Ubuntu http://a.example/ubuntu/\n").unwrap_err();
        assert!(error.to_string().contains(MIRROR), "{error}");
    }
}
