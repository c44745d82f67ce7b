//! Tokens, certificates and kubeconfigs that change while the process runs.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use election_conformance::large;
use election_core::{Coordinator, Credential, Leadership, TlsOptions};
use election_kubernetes::Config;
use serde_json::{Value, json};
use tempfile::{NamedTempFile, tempdir};
use testkit::kubernetes::{Access, Kubernetes, KubernetesOptions};
use testkit::proxy::Told;
use testkit::tls::Certificates;
use testkit::until;
use tokio::time::sleep;

use crate::setup::assert_unavailable;
use crate::support::{
    Campaign, ELECTION, HANG, LEASES, LONG, config, connect_url, lead, leases, link, namespace, renewed, ttl,
};

/// Applies `change` to the kubeconfig of `access`, and writes the result to `path`. Returns a URL that uses
/// this kubeconfig and specifies no namespace.
fn write_kubeconfig(path: &Path, access: &Access, change: impl FnOnce(&mut Value)) -> Result<String> {
    let mut kubeconfig = serde_json::from_slice(&fs::read(access.kubeconfig()?)?)?;
    change(&mut kubeconfig);
    fs::write(path, kubeconfig.to_string())?;
    Ok(format!("kubernetes://?kubeconfig={}&{LONG}", path.display()))
}

fn callback(path: &Path) -> Credential {
    let path = path.to_owned();
    Credential::callback(move || large(std::future::ready(fs::read(&path))))
}

async fn lead_in(election: &str, config: Config) -> Result<Leadership> {
    Campaign::in_election(&Coordinator::connect(config).await?, election, Vec::new()).wins().await
}

/// Deletes the service account `old`, and waits until its token is rejected.
pub(crate) async fn revoke(admin: &Access, old: &Access) -> Result<()> {
    admin.kubectl(&["delete", "serviceaccount", "old"]).await?;
    let probe = leases(old)?;
    until("the end of the old token", HANG, || async {
        sleep(Duration::from_millis(200)).await;
        let listed = probe.list(&Default::default()).await;
        Ok(matches!(listed, Err(kube::Error::Api(status)) if status.code == 401).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_leadership_survives_the_rotation_of_its_token() -> Result<()> {
    let admin = namespace().await?;
    let old = admin.service_account("old", &[LEASES]).await?;
    let new = admin.service_account("new", &[LEASES]).await?;
    let file = NamedTempFile::new()?;
    let kubeconfig = NamedTempFile::new()?;
    fs::write(&file, old.token())?;
    let user = json!({ "tokenFile": file.path() });
    let url = write_kubeconfig(kubeconfig.path(), &admin, |config| config["users"][0]["user"] = user)?;
    let leader = lead(&connect_url(&format!("{url}&ttl={}ms", ttl().as_millis())).await?).await?;

    fs::write(&file, new.token())?;
    revoke(&admin, &old).await?;
    renewed(&leader, 2).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn the_first_request_after_a_rotation_succeeds_with_the_new_token() -> Result<()> {
    let admin = namespace().await?;
    let old = admin.service_account("old", &[LEASES]).await?;
    let new = admin.service_account("new", &[LEASES]).await?;
    let file = NamedTempFile::new()?;
    let kubeconfig = NamedTempFile::new()?;
    fs::write(&file, format!("{}\n", old.token()))?;
    // `config.token` overrides the administrator's token, which stays valid.
    let with_token = |token| {
        let mut config = config(&admin, LONG)?;
        config.token = Some(token);
        anyhow::Ok(config)
    };
    let fixed = Coordinator::connect(with_token(Credential::new(old.token()))?).await?;
    let leaders = [
        lead_in("file", with_token(Credential::file(file.path()))?).await?,
        lead_in("callback", with_token(callback(file.path()))?).await?,
        lead_in("kubeconfig", write_kubeconfig(kubeconfig.path(), &old, |_| ())?.parse()?).await?,
    ];

    fs::write(&file, new.token())?;
    write_kubeconfig(kubeconfig.path(), &new, |_| ())?;
    revoke(&admin, &old).await?;
    assert_unavailable(&fixed, "the credentials were rejected").await;
    for leader in leaders {
        leader.set_value("new").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_new_connection_uses_the_new_certificates() -> Result<()> {
    let clients = Certificates::new("candidate")?;
    let flag = format!("--client-ca-file={}", clients.authority().display());
    let kubernetes = Kubernetes::start(KubernetesOptions::new().flag(flag)).await?;
    let admin = kubernetes.namespace().await?;
    admin
        .kubectl(&["create", "clusterrolebinding", "a", "--clusterrole=cluster-admin", "--user=candidate"])
        .await?;
    let servers = admin.certificates();
    let files = [servers.authority(), clients.client_certificate(), clients.client_key()];
    let with_tls = |source: fn(&Path) -> Credential| {
        let url =
            format!("kubernetes://{}?namespace={}&{LONG}", kubernetes.endpoints()[0], admin.namespace());
        let mut config: Config = url.parse()?;
        let [ca, cert, key] = files.each_ref().map(|path| source(path));
        config.tls = Some(TlsOptions::new(ca).with_identity(cert, key));
        anyhow::Ok(config)
    };
    let kubeconfig = NamedTempFile::new()?;
    let embed = || {
        let [ca, cert, key] = files.each_ref().map(|path| BASE64_STANDARD.encode(fs::read(path).unwrap()));
        write_kubeconfig(kubeconfig.path(), &admin, |config| {
            config["clusters"][0]["cluster"]["certificate-authority"] = Value::Null;
            config["clusters"][0]["cluster"]["certificate-authority-data"] = json!(ca);
            config["users"][0]["user"] = json!({ "client-certificate-data": cert, "client-key-data": key });
        })
    };
    // The credential plugin of the kubeconfig `with_plugin` prints the file `credential`.
    let (credential, with_plugin) = (NamedTempFile::new()?, NamedTempFile::new()?);
    let issue = || {
        let [_, cert, key] = files.each_ref().map(|path| fs::read_to_string(path).unwrap());
        fs::write(
            &credential,
            json!({ "status": { "clientCertificateData": cert, "clientKeyData": key } }).to_string(),
        )?;
        write_kubeconfig(with_plugin.path(), &admin, |config| {
            let variable = json!({ "name": "FILE", "value": credential.path() });
            let exec = json!({ "command": "sh", "args": ["-c", "cat $FILE"], "env": [variable] });
            config["users"][0]["user"] = json!({ "exec": exec });
        })
    };
    let in_files = NamedTempFile::new()?;
    let in_files = write_kubeconfig(in_files.path(), &admin, |config| {
        config["clusters"][0]["cluster"]["certificate-authority"] = Value::Null;
        config["clusters"][0]["cluster"]["insecure-skip-tls-verify"] = json!(true);
        config["users"][0]["user"] = json!({ "client-certificate": files[1], "client-key": files[2] });
    })?;
    let mut fixed = with_tls(|path| Credential::new(fs::read(path).unwrap()))?;
    fixed.session.timeout = ttl();
    let fixed = Coordinator::connect(fixed).await?;
    fixed.candidates(ELECTION).await?;
    let leaders = [
        lead_in("file", with_tls(|path| Credential::file(path))?).await?,
        lead_in("callback", with_tls(callback)?).await?,
        lead_in("kubeconfig", embed()?.parse()?).await?,
        lead_in("plugin", issue()?.parse()?).await?,
        lead_in("unverified", in_files.parse()?).await?,
    ];

    for old in [servers, &clients] {
        let new = Certificates::new("candidate")?;
        for name in ["ca.pem", "server.pem", "server.key", "client.pem", "client.key"] {
            fs::copy(new.folder().join(name), old.folder().join(name))?;
        }
    }
    embed()?;
    issue()?;
    kubernetes.restart(0).await?;
    assert_unavailable(&fixed, "refuses it now").await;
    for leader in leaders {
        leader.set_value("new").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_process_stays_on_its_cluster_and_namespace_whatever_its_kubeconfig_becomes() -> Result<()> {
    let admin = namespace().await?;
    let link = link().await?;
    let access = admin.at(&link.endpoint());
    let folder = tempdir()?;
    let path = folder.path().join("config");
    let url = write_kubeconfig(&path, &access, |_| ())?;
    let coordinator = connect_url(&format!("{url}&timeout={}ms", ttl().as_millis())).await?;
    let _leader = lead_in(ELECTION, config(&admin, LONG)?).await?;

    let changes: [fn(&mut Value); 4] = [
        |config| *config = json!("damaged"),
        |config| config["contexts"][0]["context"]["namespace"] = json!("other"),
        |config| {
            config["clusters"][0]["cluster"]["server"] = json!("https://192.0.2.1");
            config["users"][0]["user"]["token"] = json!("of-another-cluster");
        },
        |config| {
            let other = json!({ "name": "other", "context": { "cluster": "test", "user": "none" } });
            config["contexts"] = json!([config["contexts"][0], other]);
            config["current-context"] = json!("other");
        },
    ];
    for change in changes {
        write_kubeconfig(&path, &access, change)?;
        // Make one request time out, so that the coordinator reads the kubeconfig again and replaces its
        // client.
        link.forget(Told::Nobody);
        coordinator.candidates(ELECTION).await.unwrap_err();
        assert_eq!(coordinator.candidates(ELECTION).await?.len(), 1);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exceeds CI's time budget"]
async fn a_kubeconfig_that_had_no_user_for_a_while_is_read_again() -> Result<()> {
    let admin = namespace().await?;
    let link = link().await?;
    let access = admin.at(&link.endpoint());
    let file = NamedTempFile::new()?;
    let url = write_kubeconfig(file.path(), &access, |_| ())?;
    let coordinator = connect_url(&format!("{url}&timeout={}ms", ttl().as_millis())).await?;
    write_kubeconfig(file.path(), &access, |config| config["users"] = json!([]))?;
    link.forget(Told::Nobody);
    coordinator.candidates(ELECTION).await.unwrap_err();
    assert_unavailable(&coordinator, "refuses it now").await;
    write_kubeconfig(file.path(), &access, |_| ())?;
    Ok(coordinator.candidates(ELECTION).await.map(drop)?)
}
