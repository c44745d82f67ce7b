//! The Kubernetes controller, with the manifests in `examples/kubernetes`. The test stands in for the kubelet and for the
//! controllers of Deployments and Services, which a bare API server lacks.

use anyhow::{Context, Result};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Service};
use kube::api::{ListParams, ObjectMeta};
use kube::{Api, ResourceExt};
use rustix::process::Signal;
use testkit::kubernetes::{Access, Kubernetes};
use testkit::need::{self, Tool};
use testkit::ports::Port;
use testkit::{READY_WITHIN, until};

use crate::Program;
use crate::guide::Reader;

/// A running Pod of the Deployment.
struct Replica {
    program: Program,
    port: Port,
}

impl Replica {
    /// Starts the program with the Pod's arguments and its service account, and waits until its readiness probe passes.
    async fn start(admin: &Access, name: &str) -> Result<Self> {
        let deployment = Api::<Deployment>::default_namespaced(admin.client()?).get("controller").await?;
        let template = deployment.spec.template;
        let metadata = ObjectMeta { name: Some(name.to_owned()), ..template.metadata.unwrap_or_default() };
        let spec = template.spec.context("no Pod")?;
        let pod = Pod { metadata, spec: Some(spec.clone()), status: None };
        Api::default_namespaced(admin.client()?).create(&Default::default(), &pod).await?;
        let account = admin.token_of_pod(&spec.service_account_name.context("no account")?, name).await?;
        account.await_right("coordination.k8s.io", "leases", "update").await?;

        let (container, port) = (spec.containers[0].clone(), Port::lease()?);
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_controller"));
        command
            .args(container.args.unwrap_or_default())
            .arg(port.address().to_string())
            .env("HOSTNAME", name);
        let replica = Self { program: Program::spawn(&mut account.in_pod(command)?.0.into()), port };
        let probe = container.readiness_probe.and_then(|probe| probe.http_get?.path).context("no probe")?;
        let is_ready = || async { Ok((replica.status(&probe).await == Some(200)).then_some(())) };
        until(format!("{name} to be ready"), READY_WITHIN, is_ready).await?;
        Ok(replica)
    }

    async fn status(&self, path: &str) -> Option<u16> {
        let client = reqwest::Client::builder().no_proxy().build().ok()?;
        let answer = client.get(format!("http://{}{path}", self.port.address())).send().await;
        Some(answer.ok()?.status().as_u16())
    }
}

/// Waits until the Service selects this Pod and no other.
async fn routed_to(admin: &Access, pod: &str) -> Result<()> {
    let service = Api::<Service>::default_namespaced(admin.client()?).get("controller-leader").await?;
    let selector = service.spec.and_then(|spec| spec.selector).context("no selector")?;
    let labels: Vec<String> = selector.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let (pods, selected) = (Api::<Pod>::default_namespaced(admin.client()?), labels.join(","));
    until(format!("the Service to select {pod}"), READY_WITHIN, || async {
        let selected = pods.list(&ListParams::default().labels(&selected)).await?;
        Ok(selected.iter().map(Pod::name_any).eq([pod]).then_some(()))
    })
    .await
}

/// Creates a ConfigMap with two keys, waits until they are counted, and returns the token that this was done under.
async fn reconciled(admin: &Access, name: &str) -> Result<u64> {
    let maps = Api::<ConfigMap>::default_namespaced(admin.client()?);
    let data = ["a", "b"].map(|key| (key.to_owned(), String::new()));
    let mut map = ConfigMap { data: Some(data.into()), ..ConfigMap::default() };
    map.metadata.name = Some(name.to_owned());
    map.labels_mut().insert("example.com/count".to_owned(), String::new());
    maps.create(&Default::default(), &map).await?;
    until(format!("the reconciliation of {name}"), READY_WITHIN, || async {
        let map = maps.get(name).await?;
        let is_counted = map.annotations().get("example.com/keys").is_some_and(|keys| keys == "2");
        Ok(is_counted.then(|| map.annotations()["example.com/fencing-token"].parse()).transpose()?)
    })
    .await
}

#[tokio::test]
async fn the_controller_runs_as_its_manifests_say() -> Result<()> {
    if !need::has(Tool::Kubernetes) || !need::has(Tool::Namespaces) {
        return Ok(());
    }
    let kubernetes = Kubernetes::shared().await?;
    let admin = kubernetes.namespace().await?;
    admin.apply(include_str!("../../kubernetes/controller.yaml")).await?;
    let old = Replica::start(&admin, "old").await?;
    routed_to(&admin, "old").await?;
    let first_token = reconciled(&admin, "first").await?;

    // A rolling update: the new Pod becomes ready while the old one leads, and only then is the old one ended.
    let new = Replica::start(&admin, "new").await?;
    assert_eq!((old.status("/").await, new.status("/").await), (Some(200), Some(503)));
    assert_eq!(reconciled(&admin, "second").await?, first_token);
    old.program.end(Signal::TERM).await;
    routed_to(&admin, "new").await?;
    assert!(reconciled(&admin, "third").await? > first_token, "SAFETY BROKEN: tokens out of order");
    assert_eq!(new.status("/").await, Some(200));
    new.program.end(Signal::TERM).await;

    let mut refused = kubernetes.requests(admin.namespace())?;
    refused.retain(|request| request.code == 403);
    assert_eq!(refused, [], "the Role lacks a right");
    Ok(())
}

#[tokio::test]
async fn the_controller_runs_from_a_kubeconfig() -> Result<()> {
    if !need::has(Tool::Kubernetes) {
        return Ok(());
    }
    let kubernetes = Kubernetes::shared().await?;
    let admin = kubernetes.namespace().await?;
    let mut reader = Reader::of("kubernetes.md", env!("CARGO_BIN_EXE_controller"))?;
    reader.lease("127.0.0.1:8081")?;
    let _controller =
        reader.cargo_run(0)?.env("KUBECONFIG", admin.kubeconfig()?).env("NO_PROXY", "*").spawn()?;
    let kubectl = async |n| admin.kubectl(&reader.arguments("$ kubectl ", n)?).await;
    kubectl(0).await?;
    kubectl(1).await?;
    let annotated = || async { Ok(Some(kubectl(2).await?).filter(|annotations| !annotations.is_empty())) };
    reader.expect(&until("the annotations", READY_WITHIN, annotated).await?)
}
