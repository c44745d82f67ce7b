//! Tests the Kubernetes controller example with the manifests in `examples/kubernetes`. The tests stand in
//! for the kubelet and for the Deployment and Service controllers, which a bare API server lacks.

mod fence;

use anyhow::{Context, Result};
use election::FencingToken;
use election_conformance::assert_safe;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Service};
use kube::api::{ListParams, ObjectMeta};
use kube::{Api, ResourceExt};
use rustix::process::Signal;
use testkit::kubernetes::{Access, Kubernetes};
use testkit::need::{self, Tool};
use testkit::ports::Port;
use testkit::{READY_WITHIN, until};

use self::fence::fence;
use crate::Program;
use crate::guide::Reader;

/// A running Pod of the Deployment.
struct Replica {
    program: Program,
    port: Port,
}

impl Replica {
    /// Starts the controller with the Pod's arguments and service account, and waits until its readiness
    /// probe passes.
    async fn start(admin: &Access, name: &str, is_labelled: bool) -> Result<Self> {
        let deployment = Api::<Deployment>::default_namespaced(admin.client()?).get("controller").await?;
        let template = deployment.spec.template;
        let metadata = ObjectMeta { name: Some(name.to_owned()), ..template.metadata.unwrap_or_default() };
        let spec = template.spec.context("no Pod")?;
        let pod = Pod { metadata, spec: Some(spec.clone()), status: None };
        Api::default_namespaced(admin.client()?).create(&Default::default(), &pod).await?;
        let account = admin.token_of_pod(&spec.service_account_name.context("no account")?, name).await?;
        account.await_right("coordination.k8s.io", "leases", "update").await?;
        if is_labelled {
            account.await_right("", "pods", "patch").await?;
        }

        let (container, port) = (spec.containers[0].clone(), Port::lease()?);
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_controller"));
        command
            .arg(container.args.context("no URL")?.concat() + if is_labelled { "?label=yes" } else { "" })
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

/// Creates a `ConfigMap` with two keys, and waits until the controller has annotated it with the key count.
pub(crate) async fn reconciled(admin: &Access, name: &str) -> Result<ConfigMap> {
    let maps = Api::<ConfigMap>::default_namespaced(admin.client()?);
    let data = ["a", "b"].map(|key| (key.to_owned(), String::new()));
    let mut map = ConfigMap { data: Some(data.into()), ..ConfigMap::default() };
    map.metadata.name = Some(name.to_owned());
    map.labels_mut().insert("example.com/count".to_owned(), String::new());
    maps.create(&Default::default(), &map).await?;
    until(format!("the reconciliation of {name}"), READY_WITHIN, || async {
        let map = maps.get(name).await?;
        let is_counted = map.annotations().get("example.com/keys").is_some_and(|keys| keys == "2");
        Ok(is_counted.then_some(map))
    })
    .await
}

#[tokio::test]
async fn the_controller_runs_as_its_manifests_say() -> Result<()> {
    need::require(Tool::Namespaces)?;
    let kubernetes = Kubernetes::shared().await?;
    let admin = kubernetes.namespace().await?;
    admin.apply(include_str!("../../kubernetes/controller.yaml")).await?;
    let plain = Replica::start(&admin, "plain", false).await?;
    reconciled(&admin, "plain").await?;
    plain.program.end(Signal::TERM).await;

    admin.apply(include_str!("../../kubernetes/leader-service.yaml")).await?;
    let old = Replica::start(&admin, "old", true).await?;
    routed_to(&admin, "old").await?;
    reconciled(&admin, "first").await?;

    // Simulate a rolling update: the new Pod becomes ready while the old Pod leads, and only then is the old
    // Pod terminated.
    let new = Replica::start(&admin, "new", true).await?;
    assert_eq!((old.status("/leader").await, new.status("/leader").await), (Some(200), Some(503)));
    reconciled(&admin, "second").await?;
    old.program.end(Signal::TERM).await;
    routed_to(&admin, "new").await?;
    let map = reconciled(&admin, "third").await?;
    assert_eq!(new.status("/leader").await, Some(200));
    new.program.end(Signal::TERM).await;

    let mut refused = kubernetes.requests(admin.namespace())?;
    refused.retain(|request| request.code == 403);
    assert_eq!(refused, [], "the Role lacks a right");
    a_former_leader_cannot_write(&admin, map).await
}

#[tokio::test]
async fn the_controller_stops_before_its_first_list_has_arrived() -> Result<()> {
    need::require(Tool::Namespaces)?;
    let kubernetes = Kubernetes::shared().await?;
    let admin = kubernetes.namespace().await?;
    // Change the Role so that the controller is not allowed to list its ConfigMaps.
    admin.apply(&include_str!("../../kubernetes/controller.yaml").replace("configmaps", "services")).await?;
    let replica = Replica::start(&admin, "blind", false).await?;
    let leads = || async { Ok((replica.status("/leader").await == Some(200)).then_some(())) };
    until("the election", READY_WITHIN, leads).await?;
    replica.program.end(Signal::TERM).await;
    Ok(())
}

/// Checks that a former leader cannot write an object, whether it read the object before or after its
/// successor's write.
async fn a_former_leader_cannot_write(admin: &Access, mut stale: ConfigMap) -> Result<()> {
    let maps = Api::<ConfigMap>::default_namespaced(admin.client()?);
    let replace = async |map: &ConfigMap| maps.replace(&map.name_any(), &Default::default(), map).await;
    let (former, successor, mut map) = (FencingToken::new(9), FencingToken::new(10), stale.clone());
    assert!(fence(&mut stale, former) && fence(&mut map, successor));
    let mut fresh = replace(&map).await?;
    assert!(matches!(replace(&stale).await, Err(kube::Error::Api(status)) if status.code == 409));
    assert_safe!(
        !fence(&mut fresh, former) && fence(&mut fresh, successor),
        "the fence admits the wrong leader"
    );
    Ok(())
}

#[tokio::test]
async fn the_controller_runs_from_a_kubeconfig() -> Result<()> {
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
