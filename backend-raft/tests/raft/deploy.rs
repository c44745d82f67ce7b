//! Checks that the files in `deploy/` parse, and that the members they configure belong to one group.

use std::path::{Path, PathBuf};
use std::process::Command;

use election_raft::{Config, Join};
use saphyr::{LoadableYamlNode, Yaml};
use testkit::need::{self, Tool};

fn file(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy").join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"))
}

fn text<'a>(node: &'a Yaml<'_>) -> &'a str {
    node.as_str().unwrap_or_else(|| panic!("no text: {node:?}"))
}

/// The arguments that the manifest's script passes to `raft-node` in `pod`.
fn arguments(map: &[(&str, &str)], pod: &str, words: &[&str]) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    map.iter().for_each(|(name, content)| std::fs::write(dir.path().join(name), content).unwrap());
    let program = dir.path().join("raft-node");
    // Use a symlink instead of writing a script. A process forked by another test could inherit the script's
    // open file descriptor, and executing the script would then fail with ETXTBSY.
    std::os::unix::fs::symlink("/bin/echo", &program).unwrap();
    let path = format!("{}:/usr/bin:/bin", dir.path().display());
    let mut shell = Command::new("/bin/sh");
    shell.arg(dir.path().join("raft.sh")).args(words).env("HOSTNAME", pod).env("PATH", path);
    let ran = shell.output().unwrap();
    assert!(ran.status.success(), "{ran:?}");
    String::from_utf8(ran.stdout).unwrap().split_whitespace().map(str::to_owned).collect()
}

#[test]
fn the_pods_of_the_stateful_set_are_the_members_of_one_group() {
    let manifest = file("kubernetes.yaml");
    let documents = Yaml::load_from_str(&manifest).unwrap();
    let of_kind = |kind: &str| {
        let found = documents.iter().find(|document| text(&document["kind"]) == kind);
        found.unwrap_or_else(|| panic!("there is no {kind}"))
    };
    let (set, service, map) = (of_kind("StatefulSet"), of_kind("Service"), of_kind("ConfigMap"));
    let spec = &set["spec"];
    let container = &spec["template"]["spec"]["containers"][0];
    let script = text(&map["data"]["raft.sh"]);
    assert_eq!(text(&container["command"][1]), "/etc/raft/raft.sh");
    assert_eq!(text(&container["readinessProbe"]["exec"]["command"][2]), "ready");
    let replicas = spec["replicas"].as_integer().unwrap();
    assert_eq!(text(&spec["serviceName"]), text(&service["metadata"]["name"]));
    let port = service["spec"]["ports"][0]["port"].as_integer().unwrap();
    assert_eq!(container["ports"][0]["containerPort"].as_integer(), Some(port));
    let pod = |ordinal| format!("{}-{ordinal}", text(&set["metadata"]["name"]));
    let address = |ordinal| format!("{}.{}:{port}", pod(ordinal), text(&service["metadata"]["name"]));
    // Check the manifest as it is first applied, and as it is edited after the second pod's volume is lost.
    let ids = text(&map["data"]["ids"]);
    let [profile, cluster] = ["profile", "cluster"].map(|key| text(&map["data"][key]));
    for (ids, expected) in
        [(ids, [Join::Bootstrap; 3]), ("1 4 3", [Join::Bootstrap, Join::Request, Join::Bootstrap])]
    {
        let group = [("cluster", cluster), ("profile", profile)];
        let config_map = [&[("raft.sh", script), ("ids", ids)], &group[..]].concat();
        let numbers: Vec<u64> = ids.split(' ').map(|id| id.parse().unwrap()).collect();
        assert_eq!(numbers.len() as i64, replicas);
        for (ordinal, id) in numbers.iter().enumerate() {
            let run = arguments(&config_map, &pod(ordinal), &["run"]);
            assert_eq!(run[..3], ["run", "--metrics", "0.0.0.0:9464"]);
            let config = run[3].parse::<Config>().unwrap();
            let node = config.node.unwrap();
            assert_eq!(node.id, *id);
            assert_eq!((node.join, config.cluster.as_str()), (expected[ordinal], cluster));
            let listed: Vec<_> =
                numbers.iter().enumerate().map(|(i, id)| format!("{id}@{}", address(i))).collect();
            assert_eq!(config.servers, listed);
            let mounts = container["volumeMounts"].as_vec().unwrap();
            let mounted =
                |path: &Path| mounts.iter().any(|mount| path.starts_with(text(&mount["mountPath"])));
            let tls = config.tls.expect("encrypted");
            let files = [tls.ca, tls.cert, tls.key].map(|file| PathBuf::from(file.unwrap().to_string()));
            assert!(mounted(&node.data) && files.iter().all(|file| mounted(file)));
            assert!(files[1].ends_with(format!("node-{id}.pem")));
            let ready = arguments(&config_map, &pod(ordinal), &["ready"]);
            assert_eq!(ready[..3], ["status".into(), "--member".into(), id.to_string()]);
            assert!(ready[3].parse::<Config>().unwrap().node.is_none());
            let remove = arguments(&config_map, &pod(ordinal), &["admin", "remove", "2", "--force"]);
            assert_eq!([&remove[0], &remove[2], &remove[3]], ["remove", "2", "--force"]);
            assert!(remove[1].parse::<Config>().unwrap().node.is_none());
        }
    }
    // Draining nodes never takes down a majority.
    assert_eq!(of_kind("PodDisruptionBudget")["spec"]["maxUnavailable"].as_integer(), Some(1));
}

#[test]
fn the_unit_starts_a_member_where_it_may_write() {
    let (unit, env) = (file("raft-node.service"), file("raft-node.env"));
    let value = |text: &str, key: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(&format!("{key}=")).map(str::to_owned));
        line.unwrap_or_else(|| panic!("no {key}"))
    };
    let config = value(&env, "RAFT_URL").parse::<Config>().unwrap();
    let state = Path::new("/var/lib").join(value(&unit, "StateDirectory"));
    assert!(config.node.unwrap().data.starts_with(state));
    assert!(config.tls.is_some());
    assert!(value(&unit, "ExecStart").ends_with("raft-node run $RAFT_OPTIONS ${RAFT_URL}"));
}

#[test]
fn systemd_finds_nothing_wrong_with_the_unit() {
    need::require(Tool::SystemdAnalyze).unwrap();
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/raft-node.service");
    let ran = Command::new("systemd-analyze").arg("verify").arg(&path).output().unwrap();
    let said = String::from_utf8_lossy(&ran.stderr);
    // Ignore "is not executable", because the binary is not installed where the tests run.
    let about_us =
        said.lines().filter(|line| line.contains("raft-node.service") && !line.contains("is not executable"));
    assert_eq!(about_us.collect::<Vec<_>>(), Vec::<&str>::new());
}
