//! Runs the README's shell commands for certificates.

use std::process::Command;
use std::time::Duration;

use crate::common::{Cluster, WithTtl, config_of, secured, soon, win_at_once};
use election_embedded::testing::certificates::Files;

use election_core::{Coordinator, ElectionName};
use testkit::need::{self, Tool};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_certificates_of_the_readme_form_a_group() {
    need::require(Tool::OpenSsl).unwrap();
    let readme = include_str!("../../README.md");
    let (_, block) = readme.split_once("```bash\n").unwrap();
    let (script, _) = block.split_once("```").unwrap();
    let mut cluster = Cluster::prepare_secure("profile=wan");
    let dir = cluster.dir.path().to_owned();
    let made = Command::new("bash").args(["-euo", "pipefail", "-c", script]).current_dir(&dir).output();
    let made = made.expect("bash runs");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    // Rename the generated files to the names that `Cluster` expects.
    for (id, kind) in (1..=3).flat_map(|id| [(id, "pem"), (id, "key")]) {
        let (made, used) = (format!("node-{id}.{kind}"), format!("node-{id}.election.{kind}"));
        std::fs::rename(dir.join(made), dir.join(used)).unwrap();
    }
    cluster.form();

    let files = |name: &str| Files {
        ca: dir.join("ca.pem"),
        cert: dir.join(format!("{name}.pem")),
        key: dir.join(format!("{name}.key")),
    };
    let config = |name| secured(config_of(cluster.members.clone()), &files(name));
    let client = config("billing").with_ttl(Duration::from_secs(8));
    let client = soon("a client", Coordinator::connect(client)).await.unwrap();
    let leadership = win_at_once(&client, "billing", "one").await;
    let (admin, election) = (config("ops").admin().await.unwrap(), ElectionName::new("billing").unwrap());
    let queue = soon("the queue", admin.queue(&election)).await.unwrap();
    assert!(soon("removed", admin.remove(&election, &queue[0])).await.unwrap());
    soon("to be deposed", leadership.ended()).await;
}
