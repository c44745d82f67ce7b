//! [`Pod`]: the pod that this process runs in.

use std::fs::read_to_string;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde_json::Value;

use crate::object::OwnerReference;

const TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pod {
    pub(crate) namespace: String,
    pub(crate) name: String,
    uid: String,
}

impl Pod {
    /// Identifies the current pod from the claims in the service account token. This needs no permissions and no
    /// environment variables, and unlike the host name it is correct in every pod.
    pub(crate) fn current() -> Option<Self> {
        let token = read_to_string(TOKEN).ok()?;
        let claims = BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
        let claims = &serde_json::from_slice::<Value>(&claims).ok()?["kubernetes.io"];
        let text = |claim: &Value| claim.as_str().map(str::to_owned);
        let name = text(&claims["pod"]["name"])?;
        let uid = text(&claims["pod"]["uid"])?;
        Some(Self { namespace: text(&claims["namespace"])?, name, uid })
    }

    /// Returns an owner reference to this pod, or `None` if the pod is not in `namespace`. Kubernetes would treat an
    /// owner in another namespace as deleted.
    pub(crate) fn owner_in(&self, namespace: &str) -> Option<OwnerReference> {
        (self.namespace == namespace).then(|| OwnerReference {
            api_version: "v1".into(),
            kind: "Pod".into(),
            name: self.name.clone(),
            uid: self.uid.clone(),
            ..OwnerReference::default()
        })
    }
}
