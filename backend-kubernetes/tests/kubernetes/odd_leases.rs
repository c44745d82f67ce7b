//! Leases written by other programs, with values that the API server accepts but this library never writes.

use anyhow::Result;
use kube::api::PostParams;
use kube::core::request::Request;
use serde_json::{Value, json};

use crate::support::{Campaign, ELECTION, LONG, candidates_in, connect, lead, leases, namespace};

const FIRST: &str = "0000-01-01T00:00:00.000000Z";
const LAST: &str = "9999-12-31T23:59:59.000000Z";

/// Returns the name, metadata and spec of each unusual Lease.
fn odd_leases() -> [(&'static str, Value, Value); 6] {
    let managed = |time: &str, depth: usize| {
        let fields = (0..depth).fold(json!({}), |inner, _| json!({ "f:a": inner }));
        json!({ "managedFields": [{
            "manager": "other", "operation": "Update", "apiVersion": "coordination.k8s.io/v1",
            "time": time, "fieldsType": "FieldsV1", "fieldsV1": fields,
        }] })
    };
    let queue = json!([{ "id": "", "session": "a,b", "serial": u64::MAX, "ttlMs": u32::MAX }]).to_string();
    let annotations = json!({ "election/holder": "{", "election/queue": queue, "election/checkpoint": "" });
    [
        ("late", json!({}), json!({ "acquireTime": LAST, "renewTime": LAST })),
        ("early", json!({}), json!({ "acquireTime": FIRST, "renewTime": FIRST })),
        ("transitions", json!({}), json!({ "leaseTransitions": i32::MAX })),
        ("managed-late", managed("9999-12-31T23:59:59Z", 1), json!({})),
        ("managed-deep", managed("2000-01-01T00:00:00Z", 150), json!({})),
        ("annotated", json!({ "annotations": annotations }), json!({})),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn odd_leases_are_read_and_harm_no_other_election() -> Result<()> {
    let admin = namespace().await?;
    let (client, requests) = (admin.client()?, Request::new(leases(&admin)?.resource_url()));
    let leading = connect(&admin, LONG).await?;
    let leader = lead(&leading).await?;
    // This coordinator takes part in two elections, so it watches the whole namespace.
    let waiting = connect(&admin, LONG).await?;
    let other = Campaign::in_election(&waiting, "other", Vec::new()).wins().await?;
    let successor = Campaign::queued(&waiting, 2).await?;

    for (name, mut metadata, mut spec) in odd_leases() {
        metadata["name"] = name.into();
        spec["holderIdentity"] = "stranger".into();
        spec["leaseDurationSeconds"] = i32::MAX.into();
        let lease = json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata, "spec": spec });
        client.request_text(requests.create(&PostParams::default(), serde_json::to_vec(&lease)?)?).await?;
        assert!(leading.leaders("").await?.contains_key(ELECTION), "{name}");
        assert_eq!(leading.candidates(name).await?[0].id, "stranger", "{name}");
    }
    leader.resign().await?;
    let _successor = successor.wins().await?;
    other.check()?;

    // Joining the queue must not change `renewTime`, because other clients would mistake that for a renewal.
    let behind = Campaign::in_election(&waiting, "late", Vec::new());
    candidates_in(&waiting, "late", 2).await?;
    let stored: Value = client.request(requests.get("late", &Default::default())?).await?;
    assert_eq!(stored["spec"]["renewTime"], LAST);
    behind.check_waiting()
}
