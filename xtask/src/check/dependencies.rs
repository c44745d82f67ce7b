//! Checks that each package has only the dependencies that the architecture allows.

use anyhow::{Result, bail};

use crate::{
    metadata::{self, Package},
    run::Run,
};

/// The arrows of ARCHITECTURE.md: for each of our packages, which of the others it may depend on.
const ARROWS: &[(&str, &[&str])] = &[
    ("election-core", &[]),
    ("election-recipes", &["election-core"]),
    ("election-conformance", &["election-core", "election-recipes"]),
    ("election-etcd", &["election-core"]),
    ("election-zk", &["election-core"]),
    ("election-postgres", &["election-core"]),
    ("election-kubernetes", &["election-core"]),
    ("election-store", &["election-core"]),
    ("election-embedded", &["election-core"]),
    ("election-raft", &["election-core", "election-embedded"]),
    ("election-paxos", &["election-core", "election-embedded"]),
    (
        "election",
        &[
            "election-core",
            "election-recipes",
            "election-paxos",
            "election-etcd",
            "election-zk",
            "election-raft",
            "election-postgres",
            "election-kubernetes",
            "election-store",
        ],
    ),
    ("elect", &["election", "election-core"]),
    ("history", &["election-core"]),
    (
        "testkit",
        &[
            "election",
            "election-conformance",
            "election-core",
            "election-etcd",
            "election-zk",
            "election-raft",
            "history",
        ],
    ),
    ("fuzz", &["election", "election-embedded"]),
    ("models", &[]),
    ("sim", &["election-core", "election-embedded", "election-paxos", "election-raft", "history"]),
    ("bench", &["elect", "election", "election-core", "election-embedded", "testkit"]),
    ("examples", &["election", "election-core"]),
    ("bench-hint", &[]),
    ("xtask", &[]),
];

/// The clients and engines, and the packages that may depend on them. The testkit inspects the services with them, and
/// the benches measure raw limits, and an example is a Kubernetes controller; none of them is published.
const OWNERS: &[(&str, &[&str])] = &[
    ("etcd-client", &["election-etcd", "testkit", "bench"]),
    ("zookeeper-client", &["election-zk", "testkit", "bench"]),
    ("kube", &["election-kubernetes", "testkit", "examples"]),
    ("redis", &["election-store", "testkit"]),
    ("object_store", &["election-store"]),
    ("openraft", &["election-raft"]),
    ("openraft-rt", &["election-raft"]),
    ("openraft-rt-tokio", &["election-raft"]),
    ("openraft-macros", &["election-raft"]),
    ("tonic", &["election-etcd"]),
];

/// Crates that must not appear in a `cargo tree`. Each entry: package, its features, edge kinds, forbidden crates.
const TREES: &[(&str, &[&str], &str, &[&str])] = &[
    (
        "election-core",
        &["--all-features"],
        "normal",
        &[
            "etcd-client",
            "zookeeper-client",
            "openraft",
            "tonic",
            "kube",
            "rusqlite",
            "sqlx",
            "tokio-postgres",
        ],
    ),
    // No backend turns on a provider for rustls.
    (
        "election",
        &["--features=postgres,kubernetes,etcd,zk,raft,paxos,redis,s3,axum-forward"],
        "normal",
        &["ring", "aws-lc-rs"],
    ),
    // An adapter brings no client.
    (
        "election",
        &["--features=postgres-adapter,kubernetes-adapter,store"],
        "normal",
        &["tokio-postgres", "sqlx", "kube", "k8s-openapi", "redis", "object_store", "rustls"],
    ),
    ("election", &["--features=object-store"], "normal", &["hyper", "reqwest", "rustls"]),
    (
        "election",
        &["--no-default-features"],
        "normal",
        &["etcd-client", "zookeeper-client", "openraft", "tonic", "kube"],
    ),
    // The default features need no protoc.
    ("election", &[], "normal,build", &["etcd-client", "zookeeper-client", "prost-build", "kube"]),
    ("elect", &[], "normal,build", &["etcd-client", "prost-build"]),
    ("examples", &[], "normal,build", &["etcd-client", "zookeeper-client", "prost-build", "kube"]),
    ("xtask", &[], "normal,build", &["election-core", "prost-build"]),
];

pub(super) fn check() -> Result<()> {
    let mut violations = Vec::new();
    for package in metadata::packages()? {
        violations.extend(forbidden_arrows(&package));
    }
    for (package, features, edges, names) in TREES {
        let arguments =
            ["tree", "--package", package, "--edges", edges, "--prefix", "none", "--format", "{p}"];
        let tree = Run::cargo().args(arguments).args(*features).output()?;
        violations.extend(forbidden_names(package, &tree, names));
    }
    if violations.is_empty() {
        return Ok(());
    }
    bail!("\n{}", violations.join("\n"))
}

fn forbidden_arrows(package: &Package) -> Vec<String> {
    let name = package.name.as_str();
    let Some((_, allowed)) = ARROWS.iter().find(|(from, _)| *from == name) else {
        return vec![format!("{name}: not in the list of packages in xtask/src/check/dependencies.rs")];
    };
    let forbidden = package.dependencies.iter().map(String::as_str).filter(|dependency| {
        let ours = ARROWS.iter().any(|(package, _)| package == dependency);
        let owners = OWNERS.iter().find(|(owned, _)| owned == dependency);
        (ours && !allowed.contains(dependency)) || owners.is_some_and(|(_, owners)| !owners.contains(&name))
    });
    forbidden.map(|dependency| format!("{name} must not depend on {dependency}")).collect()
}

fn forbidden_names(package: &str, tree: &str, names: &[&str]) -> Vec<String> {
    let mut found: Vec<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    found.sort_unstable();
    found.dedup();
    found.retain(|name| names.contains(name));
    found.iter().map(|name| format!("the dependency tree of {package} must not contain {name}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str, dependencies: &[&str]) -> Package {
        let dependencies = dependencies.iter().map(|&name| name.to_owned()).collect();
        Package {
            name: name.to_owned(),
            dependencies,
            features: Vec::new(),
            tests: Vec::new(),
            extended_tests: Vec::new(),
        }
    }

    #[test]
    fn arrows_against_the_grain_are_found() {
        assert!(
            forbidden_arrows(&package("election-etcd", &["election-core", "etcd-client", "tokio"]))
                .is_empty()
        );
        assert_eq!(forbidden_arrows(&package("election-etcd", &["election-zk"])).len(), 1);
        assert_eq!(forbidden_arrows(&package("election-core", &["openraft", "election"])).len(), 2);
        assert_eq!(forbidden_arrows(&package("newcomer", &[])).len(), 1);
    }

    #[test]
    fn names_in_a_tree_are_found_whole() {
        let tree = "election-core v0.1.0 (path)\ntonic v0.14.9\ntonic v0.14.9 (*)\ntonic-prost v0.14.9";
        assert_eq!(forbidden_names("election-core", tree, &["tonic", "openraft"]).len(), 1);
    }
}
