//! Runs the files in `examples`. Only the URL is replaced.

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result};
use election_conformance::assert_safe;
use rustix::process::Signal;
use serde_json::{Value, json};
use testkit::{
    kubernetes::{Access, Kubernetes, KubernetesOptions},
    need::{self, Tool},
    until,
};

use crate::{
    machine::{Machine, Systemd, UNITS, around},
    run::UNTIL_GO,
    supervised::{child_of, send},
    support::{ELECT, PATIENCE, Running, Site, finish},
};

const WORKER: &str = include_str!("../../examples/worker.py");

/// Waits until the file contains `text`, and returns all of it.
async fn appears(file: &Path, text: &str) -> Result<String> {
    let read = || fs::read_to_string(file).unwrap_or_default();
    let found =
        until(format!("{text:?}"), PATIENCE, || async { Ok(Some(read()).filter(|all| all.contains(text))) });
    found.await.with_context(read)
}

/// Returns the tokens in the output of worker.py.
fn tokens(output: &str) -> Vec<u64> {
    output.lines().filter_map(|line| line.split_once("an invoice with token ")?.1.parse().ok()).collect()
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_python_worker_works_only_while_it_leads() -> Result<()> {
    let site = Site::needing(&[Tool::Python]).await?;
    let (election, (link, url)) = (site.election("billing"), site.proxied().await?);
    let worker = |id| site.elect(&["run", "--id", id, &election, "--", "python3", "-c", WORKER]);
    let first = Running::start(worker("first").env("ELECT_URL", url))?;
    first.prints("first charges an invoice").await?;
    let second = Running::start(&worker("second"))?;
    site.candidates(&election, 2).await?;
    assert_eq!(second.stdout(), "");

    link.sever();
    second.prints("second charges an invoice").await?;
    let before = first.stdout();
    site.assert_no_stall();
    assert_eq!(
        first.ended().await?.stdout,
        before,
        "SAFETY BROKEN: the old leader worked after the new one had started"
    );
    assert_safe!(tokens(&before)[0] < tokens(&second.stdout())[0], "tokens out of order");

    // Without `elect run` to send it signals, the worker's own deadline check stops it.
    let expired = site.path("deadline");
    fs::write(&expired, "1")?;
    let alone =
        finish(Command::new("python3").args(["-c", WORKER]).env("ELECT_DEADLINE_FILE", expired)).await?;
    assert_eq!((alone.code, alone.stdout.as_str()), (Some(0), "stopped between two invoices\n"));
    Ok(())
}

/// Boots a machine and starts `unit` on it as `billing.service`. The unit's standard output is appended to
/// the file `output`.
async fn start_unit(name: &str, unit: &str, program: &str, url: &str, output: &Path) -> Result<Systemd> {
    let machine = Machine::new(name)?;
    machine.install(&format!("{UNITS}/billing.service"), unit)?;
    let no_journal = format!("[Service]\nStandardOutput=append:{}\n", output.display());
    machine.install(&format!("{UNITS}/billing.service.d/output.conf"), &no_journal)?;
    machine.install("/etc/default/billing", &format!("ELECT_URL={url}\n"))?;
    machine.install("/usr/local/bin/billing", program)?;
    let systemd = machine.boot().await?;
    systemd.systemctl(&["start", "billing"]).await?;
    Ok(systemd)
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_systemd_unit_runs_its_program_on_one_of_two_machines() -> Result<()> {
    let site = Site::needing(&[Tool::Systemd, Tool::Python]).await?;
    let (election, output) = (site.election("billing"), site.path("output"));
    let unit =
        include_str!("../../examples/billing.service").replace("run billing", &format!("run {election}"));
    let first = start_unit("first", &unit, WORKER, &site.url(), &output).await?;
    appears(&output, "first charges").await?;
    let second = start_unit("second", &unit, WORKER, &site.url(), &output).await?;
    site.candidates(&election, 2).await?;
    assert_eq!(second.systemctl(&["is-active", "billing"]).await?, "active");

    // Stop the unit while it waits, and then while it leads. systemd must not record a failure
    // in either case.
    for machine in [&second, &first] {
        site.candidates(&election, 2).await?;
        machine.systemctl(&["stop", "billing"]).await?;
        assert_eq!(machine.systemctl(&["show", "--value", "--property=Result", "billing"]).await?, "success");
        site.candidates(&election, 1).await?;
        machine.systemctl(&["start", "billing"]).await?;
    }
    let all = appears(&output, "second charges").await?;
    let (before, after) = all.split_once("stopped between two invoices").with_context(|| all.clone())?;
    assert!(!before.contains("second charges") && !after.contains("first charges"), "{all}");
    assert!(tokens(&all).is_sorted(), "{all}");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_systemd_unit_of_a_library_service_ends_its_session_after_a_crash() -> Result<()> {
    let site = Site::needing(&[Tool::Systemd]).await?;
    let (election, output) = (site.election("billing"), site.path("output"));
    // Use a TTL longer than the test's timeout, so that the test cannot pass through session expiry.
    let ttl = format!("ttl={}ms", site.service.ttl().as_millis());
    let url = site.url().replace(&ttl, "ttl=10m");
    // `elect serve` stands in for any program that uses the library.
    let program = format!("#!/bin/sh\nexec elect serve --campaign --listen 127.0.0.1:0 {election}\n");
    let unit = include_str!("../../examples/billing-library.service");
    let machine = start_unit("first", unit, &program, &url, &output).await?;
    site.candidates(&election, 1).await.with_context(|| fs::read_to_string(&output).unwrap_or_default())?;
    let next = Running::start(&site.elect(&["run", &election, "--", "echo", "the next leader"]))?;
    site.candidates(&election, 2).await?;

    machine.systemctl(&["kill", "--signal=KILL", "--kill-who=main", "billing"]).await?;
    next.prints("the next leader").await.with_context(|| fs::read_to_string(&output).unwrap_or_default())?;
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_unit_of_a_job_lets_a_run_finish_and_the_default_kill_mode_is_loud() -> Result<()> {
    need::require(Tool::Systemd)?;
    for kill_mode in ["KillMode=mixed", ""] {
        let site = Site::any().await?;
        let election = site.election("nightly-report");
        let output = site.path("output");
        let machine = Machine::new("first")?;
        let unit = include_str!("../../examples/nightly-report.service")
            .replace("KillMode=mixed", kill_mode)
            .replace("0 3 * * *", "* * * * * *")
            .replace("nightly-report --", &format!("{election} --"));
        machine.install(&format!("{UNITS}/nightly-report.service"), &unit)?;
        // Without D-Bus, only root can query systemd.
        let own = format!("[Service]\nDynamicUser=no\nStandardOutput=append:{}\n", output.display());
        machine.install(&format!("{UNITS}/nightly-report.service.d/own.conf"), &own)?;
        machine.install("/etc/default/nightly-report", &format!("ELECT_URL={}\n", site.lasting_url()))?;
        let job = format!("#!/bin/sh\ncd {}; trap '' TERM; {UNTIL_GO}\n", site.folder.path().display());
        machine.install("/usr/local/bin/nightly-report", &job)?;
        let systemd = machine.boot().await?;
        let unit = "nightly-report";
        systemd.systemctl(&["start", unit]).await?;
        let log = appears(&output, "\nstarted").await?;
        assert_eq!(log.contains("KillMode=control-group"), kill_mode.is_empty(), "{log}");

        systemd.systemctl(&["stop", "--no-block", unit]).await?;
        appears(&output, "draining").await?;
        site.go()?;
        systemd.systemctl(&["stop", unit]).await?;
        assert_eq!(systemd.systemctl(&["show", "--value", "--property=Result", unit]).await?, "success");
        let status = finish(&site.elect(&["status", &election])).await?;
        assert_eq!(status.stdout.contains(" 1 finished"), !kill_mode.is_empty(), "{status:?}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_cron_job_of_five_machines_runs_on_one() -> Result<()> {
    let site = Site::needing(&[Tool::Cron]).await?;
    let (election, output) = (site.election("nightly-report"), site.path("output"));
    let table = include_str!("../../examples/nightly-report.cron")
        .replace("postgres://reports:PASSWORD@db/reports?create=yes&max_ttl=60s", &site.url())
        .replace("nightly-report --", &format!("{election} --"))
        .replace("/var/backups", &site.folder.path().to_string_lossy());
    let preload = format!("LD_PRELOAD={}", need::faketime().context("no libfaketime")?.display());
    let mut machines = Vec::new();
    for i in 0..5 {
        let machine = Machine::new(&format!("host-{i}"))?;
        machine.install("/etc/cron.d/nightly-report", &table)?;
        // The job keeps running until all five machines have joined the election.
        let job = format!("#!/bin/sh\ncd {}; uname -n >> output; {UNTIL_GO}\n", site.folder.path().display());
        machine.install("/usr/local/bin/nightly-report", &job)?;
        // Start each machine shortly before 03:00, with clocks that are one second apart. The job does not
        // inherit the fake clock.
        let clock = format!("FAKETIME=@2030-01-01 02:59:{}", 57 - i);
        let cron = Running::start(&machine.command(&["env", &preload, &clock, "cron", "-f"]))?;
        machines.push((cron, machine));
    }
    site.candidates(&election, 5).await.with_context(|| machines[0].0.stderr())?;
    site.go()?;
    site.candidates(&election, 0).await?;
    let ran = appears(&output, "host-").await?;
    assert_eq!(ran.lines().count(), 1, "{ran}");
    let report = finish(Command::new("zcat").arg(site.path("report.gz"))).await?;
    assert_eq!(report.stdout, "started\n", "{report:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_debian_package_can_be_installed_run_and_removed() -> Result<()> {
    let site = Site::needing(&[Tool::Dpkg]).await?;
    let script = r#"set -eux
        package=$(COMPRESSION_LEVEL=0 "$1/packaging/make-deb" "$2" /run/package)
        # The images of containers tell dpkg to leave out manuals.
        dpkg --path-include '/*' --install "$package"
        dpkg --verify elect
        elect run "$3" -- echo it runs
        zgrep -q 'once' /usr/share/man/man1/elect-cron.1.gz
        test -s /usr/share/bash-completion/completions/elect -a -s /usr/share/doc/elect/examples/billing.service
        test -s /usr/share/doc/elect/README.md -a -s /usr/share/doc/elect/elect.md
        dpkg --remove elect
        test ! -e /usr/bin/elect -a ! -e /usr/share/doc/elect"#;
    let arguments = ["sh", "-c", script, "sh", env!("CARGO_MANIFEST_DIR"), ELECT, &site.election("billing")];
    let machine = Machine::new("debian")?.without_elect();
    // Other packages' triggers, such as man-db's, would take most of the time.
    machine.install("/etc/dpkg/dpkg.cfg.d/test", "no-triggers\n")?;
    let ended = finish(machine.command(&arguments).env("ELECT_URL", site.url())).await?;
    assert!(ended.code == Some(0) && ended.stdout.contains("\nit runs\n"), "{ended:?}");
    Ok(())
}

/// Stands in for the controllers and the kubelet, which do not run in this test. Creates a pod from the
/// Deployment's template, and runs the container's command as PID 1 with the pod's token.
async fn start_pod(administrator: &Access, name: &str) -> Result<(Running, Machine)> {
    let template = ["get", "deployment", "billing", "--output=jsonpath={.spec.template.spec}"];
    let spec: Value = serde_json::from_str(&administrator.kubectl(&template).await?)?;
    let pod = json!({ "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name }, "spec": spec });
    administrator.apply(&pod.to_string()).await?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let account = administrator.token_of_pod(&text(&spec["serviceAccountName"]), name).await?;
    account.await_right("coordination.k8s.io", "leases", "update").await?;

    let list = |field: &str| spec["containers"][0][field].as_array().into_iter().flatten();
    let mut container = Command::new("env");
    container.args(list("command").map(text));
    container.envs(list("env").map(|variable| (text(&variable["name"]), text(&variable["value"]))));
    let machine = Machine::new(name)?;
    machine.install("/usr/local/bin/worker.py", WORKER)?;
    Ok((Running::start(&around(machine.command(&[]), &account.in_pod(container)?.0))?, machine))
}

#[tokio::test]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_deployment_runs_its_worker_in_one_of_its_pods() -> Result<()> {
    [Tool::Namespaces, Tool::Python].into_iter().try_for_each(need::require)?;
    let cluster = Kubernetes::start(KubernetesOptions::new()).await?;
    let administrator = cluster.namespace().await?;
    administrator.apply(include_str!("../../examples/deployment.yaml")).await?;
    let (first, _machine) = start_pod(&administrator, "billing-a").await?;
    first.prints("billing-a charges").await?;
    let (second, _machine) = start_pod(&administrator, "billing-b").await?;
    until("the second pod to wait", PATIENCE, || async {
        let lease = administrator.kubectl(&["get", "lease", "billing", "--output=json"]).await?;
        Ok(lease.contains("billing-b").then_some(()))
    })
    .await?;
    assert_eq!(second.stdout(), "");

    // Send SIGTERM, as the kubelet does when the pod is deleted.
    send(child_of(first.id()).context("the first pod has ended")?, Signal::TERM)?;
    second.prints("billing-b charges").await?;
    assert!(first.stdout().ends_with("stopped between two invoices\n"), "{}", first.stdout());
    assert_eq!(first.ended().await?.code, Some(0));
    assert_safe!(tokens(&first.stdout())[0] < tokens(&second.stdout())[0], "tokens out of order");
    Ok(())
}
