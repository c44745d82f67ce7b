//! The list of prerequisites, with a check for each and the Debian packages that provide it.

use std::{fmt, fs, path::Path};

use anyhow::Result;

use super::{
    Environment, apt, cargo_fuzz, conda,
    kubernetes::{self, API_SERVER, KUBECTL, PREVIOUS_API_SERVER},
    peers, protoc, zookeeper,
};
use crate::run::on_path;

/// Something that is looked for and can be installed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Need {
    name: &'static str,
    packages: &'static [&'static str],
    found: Found,
    otherwise: Option<fn() -> Result<Environment>>,
}

/// How to detect it.
#[derive(Clone, Copy, Debug)]
enum Found {
    Program(&'static str),
    Jar(&'static str),
    By(fn() -> bool),
}

impl Need {
    const fn program(program: &'static str, packages: &'static [&'static str]) -> Self {
        Self { name: program, packages, found: Found::Program(program), otherwise: None }
    }

    const fn jar(jar: &'static str, packages: &'static [&'static str]) -> Self {
        Self { name: jar, packages, found: Found::Jar(jar), otherwise: None }
    }

    const fn package(name: &'static str, packages: &'static [&'static str], is_here: fn() -> bool) -> Self {
        Self { name, packages, found: Found::By(is_here), otherwise: None }
    }

    const fn download(name: &'static str, is_here: fn() -> bool, get: fn() -> Result<Environment>) -> Self {
        Self { name, packages: &[], found: Found::By(is_here), otherwise: Some(get) }
    }

    pub(crate) fn name(&self) -> &'static str {
        self.name
    }

    pub(crate) fn packages(&self) -> &'static [&'static str] {
        self.packages
    }

    /// Another way to get it, where the packages do not bring it.
    pub(super) fn otherwise(&self) -> Option<fn() -> Result<Environment>> {
        self.otherwise
    }

    pub(crate) fn is_met(&self) -> bool {
        match self.found {
            Found::Program(program) => on_path(program).is_some(),
            Found::Jar(jar) => Path::new("/usr/share/java").join(jar).is_file(),
            Found::By(look) => look(),
        }
    }
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.packages {
            [] => write!(f, "{} (unpacked for the tests alone, without root)", self.name),
            packages => write!(f, "{} (apt-get install {})", self.name, packages.join(" ")),
        }
    }
}

/// etcd-client's build runs protoc. Without `libprotobuf-dev` Debian's protoc lacks the well-known .proto files.
pub(super) const PROTOC: Need = Need {
    name: "protoc",
    packages: &["protobuf-compiler", "libprotobuf-dev"],
    found: Found::By(protoc::works),
    otherwise: Some(protoc::vendored),
};

const COMPILER: Need = Need::program("cc", &["gcc", "libc6-dev"]);

/// What every build with all features needs.
pub(crate) const BUILD: &[Need] = &[COMPILER, PROTOC];

/// The distribution's etcd is the oldest that we support. The current release comes from a crate.
pub(crate) const OLDEST_ETCD: &[Need] = &[Need::program("etcd", &["etcd-server"])];

pub(crate) const STRACE: &[Need] = &[Need::program("strace", &["strace"])];

pub(crate) const ETCDCTL: &[Need] = &[Need::program("etcdctl", &["etcd-client"])];

/// The distribution's, which is the oldest that we support, and the current one.
pub(crate) const ZOOKEEPER: &[Need] = &[
    Need::program("java", &["default-jre-headless"]),
    Need::jar("zookeeper.jar", &["libzookeeper-java"]),
    Need::package("the keys of Debian's archive", &["debian-archive-keyring"], || {
        Path::new(apt::DEBIAN_KEYS).is_file()
    }),
    Need::download("ZooKeeper 3.9", zookeeper::is_here, || zookeeper::unpack().map(|()| Vec::new())),
];

pub(crate) const POSTGRES: &[Need] = &[Need::package("postgres", &["postgresql"], has_postgres)];

pub(crate) const PGBOUNCER: &[Need] = &[Need::program("pgbouncer", &["pgbouncer"])];

pub(crate) const KUBERNETES: &[Need] = &[
    Need::download("kube-apiserver", || API_SERVER.is_here(), || API_SERVER.get().map(|()| Vec::new())),
    Need::download("kubectl", || KUBECTL.is_here(), || KUBECTL.get().map(|()| Vec::new())),
];

pub(crate) const PREVIOUS_KUBERNETES: &[Need] = &[Need::download(
    "the previous kube-apiserver",
    || PREVIOUS_API_SERVER.is_here(),
    || PREVIOUS_API_SERVER.get().map(|()| Vec::new()),
)];

/// This program is also the server. The package `redis-server` only adds a link to it, and starts a service.
pub(crate) const REDIS: &[Need] = &[Need::program("redis-check-rdb", &["redis-tools"])];

pub(crate) const VALKEY: &[Need] = &[Need::download(
    "valkey-server",
    || conda::VALKEY.is_here(),
    || conda::VALKEY.get().map(|()| Vec::new()),
)];

pub(crate) const MINIO: &[Need] = &[
    Need::download("minio", || conda::MINIO.is_here(), || conda::MINIO.get().map(|()| Vec::new())),
    Need::program("curl", &["curl"]),
];

/// These packages start no service.
pub(crate) const MARIADB: &[Need] = &[
    Need::program("mariadbd", &["mariadb-server-core"]),
    Need::program("mariadb", &["mariadb-client-core"]),
];

/// `unshare`, `nsenter` and `setpriv` are on every Debian and Ubuntu.
pub(crate) const NAMESPACES: &[Need] =
    &[Need::program("ip", &["iproute2"]), Need::program("iptables", &["iptables"])];

pub(crate) const FAKETIME: &[Need] = &[Need::package("libfaketime", &["libfaketime"], has_faketime)];

pub(crate) const OPENSSL: &[Need] = &[Need::program("openssl", &["openssl"])];

/// It runs in namespaces. The machine's own systemd is not used.
pub(crate) const SYSTEMD: &[Need] = &[Need::program("systemd-analyze", &["systemd"])];

/// What `elect` runs under, runs, or is compared with.
pub(crate) const AROUND_ELECT: &[Need] = &[
    Need::program("cron", &["cron"]),
    Need::program("python3", &["python3"]),
    Need::program("tini", &["tini"]),
    Need::program("setcap", &["libcap2-bin"]),
];

pub(crate) const CHROMIUM: &[Need] = &[Need::program("chromium", &["chromium"])];

pub(crate) const CURATOR: &[Need] = &[
    Need::program("javac", &["default-jdk-headless"]),
    Need::jar("curator-recipes.jar", &["libcurator-recipes-java"]),
];

pub(crate) const CLIENT_GO: &[Need] = &[Need::download("client-go", kubernetes::has_client_go, || {
    kubernetes::get_client_go().map(|()| Vec::new())
})];

/// What `cargo xtask fuzz` needs. libFuzzer is written in C++.
pub(crate) const FUZZ: &[Need] = &[
    COMPILER,
    PROTOC,
    Need::program("c++", &["g++"]),
    Need::download(
        "cargo-fuzz",
        || cargo_fuzz::program().is_file(),
        || cargo_fuzz::install().map(|()| Vec::new()),
    ),
];

/// What `cargo xtask platforms --wine` needs.
pub(crate) const WINE: &[Need] = &[
    COMPILER,
    Need::program("wine", &["wine", "wine64"]),
    Need::program("x86_64-w64-mingw32-gcc", &["gcc-mingw-w64-x86-64-win32"]),
    Need::program("pg_virtualenv", &["postgresql"]),
];

/// What the faults and the benches compare with.
pub(crate) const PEERS: &[Need] = &[
    Need::package("pip", &["python3-pip"], peers::has_pip),
    Need::download("other libraries for leader election", peers::are_here, || {
        peers::unpack().map(|()| Vec::new())
    }),
];

/// What `cargo xtask compare` needs to build the benchmarks, and to start the servers of `backends`.
pub(crate) fn comparison(builds_etcd: bool, backends: &[&str]) -> Vec<Need> {
    let servers = backends.iter().flat_map(|backend| match *backend {
        // Java and the distribution's ZooKeeper are sufficient.
        "zk" => &ZOOKEEPER[..2],
        "postgres" => POSTGRES,
        "kubernetes" => KUBERNETES,
        "redis" => REDIS,
        "s3" => MINIO,
        _ => &[],
    });
    servers.copied().chain([COMPILER]).chain(builds_etcd.then_some(PROTOC)).collect()
}

/// What `cargo xtask compare --libraries` needs to build the libraries that it compares with `backends`. Cargo
/// builds those on PostgreSQL and Redis.
pub(crate) fn libraries(backends: &[&str]) -> Vec<Need> {
    let needs = backends.iter().flat_map(|backend| match *backend {
        "etcd" | "raft" => PEERS.to_vec(),
        "zk" => [ZOOKEEPER, CURATOR, PEERS].concat(),
        "kubernetes" => CLIENT_GO.to_vec(),
        _ => Vec::new(),
    });
    needs.collect()
}

/// What faults on any backend need, but for [`KUBERNETES`].
pub(crate) fn chaos() -> Vec<Need> {
    [BUILD, OLDEST_ETCD, ZOOKEEPER, POSTGRES, PGBOUNCER, REDIS, NAMESPACES, FAKETIME].concat()
}

/// What all the tests need, but for [`CHROMIUM`], which is large.
pub(crate) fn everything() -> Vec<Need> {
    let others = [ETCDCTL, STRACE, CURATOR, CLIENT_GO, PEERS, VALKEY, MINIO, MARIADB].concat();
    [&chaos(), KUBERNETES, PREVIOUS_KUBERNETES, OPENSSL, SYSTEMD, AROUND_ELECT, &others].concat()
}

/// Debian has a folder for each version.
fn has_postgres() -> bool {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    versions.map(|version| version.path().join("bin/postgres")).any(|program| program.is_file())
}

/// Its folder is named after the machine's architecture.
fn has_faketime() -> bool {
    let folders = fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    folders.map(|folder| folder.path().join("faketime/libfaketimeMT.so.1")).any(|library| library.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_need_can_be_met() {
        assert!(everything().iter().all(|need| !need.packages().is_empty() || need.otherwise().is_some()));
    }

    #[test]
    fn what_is_found_by_name_is_found() {
        assert!(Need::program("sh", &["dash"]).is_met());
        assert!(!Need::program("no-such-program", &["none"]).is_met());
        assert!(!Need::jar("no-such.jar", &["none"]).is_met());
    }
}
