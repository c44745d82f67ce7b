//! Minimal definitions of the Kubernetes objects that this crate uses. They can hold every value that the server
//! accepts.
//!
//! Using the types of k8s-openapi would tie the application to one version of that crate. Those types also reject
//! a time on the last day of the year 9999, and deeply nested `managedFields`. A single such object would make
//! listing and watching its whole namespace fail.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::de::{self, IgnoredAny};
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};

#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Lease {
    pub(crate) metadata: ObjectMeta,
    pub(crate) spec: Option<LeaseSpec>,
}

/// The times are kept as strings. Any change to them counts as a renewal, so they must be compared and written back
/// exactly.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LeaseSpec {
    pub(crate) acquire_time: Option<String>,
    pub(crate) holder_identity: Option<String>,
    pub(crate) lease_duration_seconds: Option<i32>,
    pub(crate) lease_transitions: Option<i32>,
    pub(crate) renew_time: Option<String>,
    #[serde(flatten)]
    pub(crate) other: Map<String, Value>,
}

/// Omits the fields that the server preserves when an update leaves them out, such as timestamps and
/// `managedFields`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ObjectMeta {
    pub(crate) name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) generate_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) resource_version: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) uid: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) annotations: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) finalizers: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) owner_references: Vec<OwnerReference>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct OwnerReference {
    pub(crate) api_version: String,
    pub(crate) kind: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    #[serde(flatten)]
    pub(crate) other: Map<String, Value>,
}

/// The metadata of an object of any kind.
#[derive(Deserialize)]
pub(crate) struct PartialObject {
    pub(crate) metadata: ObjectMeta,
}

#[derive(Deserialize)]
pub(crate) struct List<T> {
    pub(crate) metadata: ObjectMeta,
    /// An empty list of partial objects has `null` here.
    pub(crate) items: Option<Vec<T>>,
}

#[derive(Deserialize)]
#[serde(tag = "type", content = "object", rename_all = "UPPERCASE")]
pub(crate) enum WatchEvent {
    Added(Lease),
    Modified(Lease),
    Deleted(Lease),
    Bookmark(IgnoredAny),
    Error(IgnoredAny),
}

/// Bytes that are encoded as base64 in JSON.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ByteString(pub(crate) Vec<u8>);

impl Serialize for Lease {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = serializer.serialize_map(None)?;
        object.serialize_entry("apiVersion", "coordination.k8s.io/v1")?;
        object.serialize_entry("kind", "Lease")?;
        object.serialize_entry("metadata", &self.metadata)?;
        object.serialize_entry("spec", &self.spec)?;
        object.end()
    }
}

impl Serialize for ByteString {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for ByteString {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BASE64_STANDARD.decode(String::deserialize(deserializer)?).map(Self).map_err(de::Error::custom)
    }
}
