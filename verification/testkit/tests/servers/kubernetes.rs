//! Tests the testkit's Kubernetes API servers.

use std::process::Command;

use anyhow::Result;
use k8s_openapi::api::coordination::v1::Lease;
use kube::Api;
use testkit::{
    READY_WITHIN,
    kubernetes::{Balancer, Kubernetes},
    need::{self, Tool},
    ports::Port,
    until,
};

#[tokio::test]
async fn a_service_account_has_its_rights_and_no_others_and_is_audited() -> Result<()> {
    let kubernetes = Kubernetes::shared().await?;
    let admin = kubernetes.namespace().await?;
    let reader = admin.service_account("reader", &[("coordination.k8s.io", "leases", &["get"])]).await?;
    let nobody_listens = Port::lease()?;
    let servers = [vec![nobody_listens.address().to_string()], kubernetes.endpoints()].concat();
    let balancer = Balancer::to(&servers).await?;
    let leases = Api::<Lease>::default_namespaced(reader.at(&balancer.endpoint()).client()?);
    assert!(leases.get_opt("none").await?.is_none());
    let refusal = reader.kubectl(&["get", "leases"]).await.unwrap_err().to_string();
    assert!(refusal.contains("Forbidden"), "{refusal}");
    let audited = until("the audit log", READY_WITHIN, || async {
        let requests = kubernetes.requests(admin.namespace())?.into_iter();
        let requests = requests.filter(|it| it.user.ends_with(":reader") && it.resource == "leases");
        let requests: Vec<_> = requests.map(|it| format!("{} {}", it.verb, it.code)).collect();
        Ok((requests.len() == 2).then_some(requests))
    });
    assert_eq!(audited.await?, ["get 404", "list 403"]);
    Ok(())
}

#[tokio::test]
async fn a_program_in_a_pod_finds_its_service_account() -> Result<()> {
    need::require(Tool::Namespaces)?;
    let admin = Kubernetes::shared().await?.namespace().await?;
    let mut cat = Command::new("cat");
    cat.arg("/var/run/secrets/kubernetes.io/serviceaccount/namespace");
    assert_eq!(admin.in_pod(cat)?.0.output()?.stdout, admin.namespace().as_bytes());
    Ok(())
}
