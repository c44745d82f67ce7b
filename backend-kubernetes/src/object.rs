//! [`Lease`]: the API's object, in a form that can hold every value that the server accepts.
//!
//! The types of k8s-openapi reject a time on the last day of the year 9999, and deeply nested `managedFields`. One such
//! object would fail the list and the watch of its whole namespace.

use std::borrow::Cow;
use std::collections::BTreeMap;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::Resource;
use kube::api::ObjectMeta;
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Lease {
    #[serde(deserialize_with = "metadata")]
    pub(crate) metadata: ObjectMeta,
    pub(crate) spec: Option<LeaseSpec>,
}

/// The times stay text: any change of them is a renewal, so they must be compared and written back exactly.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LeaseSpec {
    pub(crate) acquire_time: Option<String>,
    pub(crate) holder_identity: Option<String>,
    pub(crate) lease_duration_seconds: Option<i32>,
    pub(crate) lease_transitions: Option<i32>,
    pub(crate) renew_time: Option<String>,
    #[serde(flatten)]
    pub(crate) other: serde_json::Map<String, serde_json::Value>,
}

/// The metadata of an object of any kind.
#[derive(Clone, Deserialize)]
pub(crate) struct PartialObject {
    #[serde(deserialize_with = "metadata")]
    pub(crate) metadata: ObjectMeta,
}

/// Skips the fields that the server keeps if an update leaves them out, such as the times and `managedFields`.
fn metadata<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ObjectMeta, D::Error> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Needed {
        annotations: Option<BTreeMap<String, String>>,
        finalizers: Option<Vec<String>>,
        generate_name: Option<String>,
        labels: Option<BTreeMap<String, String>>,
        name: Option<String>,
        owner_references: Option<Vec<OwnerReference>>,
        resource_version: Option<String>,
        uid: Option<String>,
    }
    let needed = Needed::deserialize(deserializer)?;
    Ok(ObjectMeta {
        annotations: needed.annotations,
        finalizers: needed.finalizers,
        generate_name: needed.generate_name,
        labels: needed.labels,
        name: needed.name,
        owner_references: needed.owner_references,
        resource_version: needed.resource_version,
        uid: needed.uid,
        ..ObjectMeta::default()
    })
}

impl Serialize for Lease {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(None)?;
        object.serialize_entry("apiVersion", &Self::api_version(&()))?;
        object.serialize_entry("kind", &Self::kind(&()))?;
        object.serialize_entry("metadata", &self.metadata)?;
        object.serialize_entry("spec", &self.spec)?;
        object.end()
    }
}

impl Resource for Lease {
    type DynamicType = ();
    type Scope = NamespaceResourceScope;

    fn kind(_: &()) -> Cow<'_, str> {
        "Lease".into()
    }

    fn group(_: &()) -> Cow<'_, str> {
        "coordination.k8s.io".into()
    }

    fn version(_: &()) -> Cow<'_, str> {
        "v1".into()
    }

    fn plural(_: &()) -> Cow<'_, str> {
        "leases".into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
