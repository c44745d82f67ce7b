use std::collections::HashSet;

use election_core::backend::MAX_REQUEST_BYTES;
use election_core::{MAX_CHECKPOINT_BYTES, MAX_NAME_BYTES, MAX_VALUE_BYTES};
use serde_json::{Value, json};

use super::*;
use crate::names::{is_object_name, lease_name};

fn record(serial: u64) -> Value {
    json!({ "id": "a", "session": "s", "serial": serial, "ttlMs": 1500, "value": "" })
}

fn lease(holder: &str, annotations: Value) -> ElectionLease {
    let metadata = json!({ "resourceVersion": "7", "uid": "u", "annotations": annotations });
    let object = json!({ "metadata": metadata, "spec": { "holderIdentity": holder } });
    ElectionLease::parse(serde_json::from_value(object).unwrap()).unwrap()
}

#[test]
fn every_election_has_a_lease_of_its_own() {
    let long = "X".repeat(MAX_NAME_BYTES);
    let elections = ["a", "A", "a-", "a.", "a_", "_a", "-", "_", "a..b", "a.-b", &long, &long[1..]];
    let names: HashSet<_> = elections.into_iter().map(lease_name).collect();
    assert_eq!(names.len(), elections.len());
    assert!(names.iter().all(|name| is_object_name(name) && name.len() <= 63), "{names:?}");
    // The name must never change, because candidates of all library versions must use the same Lease.
    assert_eq!(lease_name("A"), "a-559aead08264d579");
}

#[test]
fn each_renewal_changes_the_second_and_the_duration_is_rounded_up() {
    let mut lease = lease("", json!({ QUEUE: json!([record(1)]).to_string() }));
    lease.name_next();
    assert_eq!((lease.spec().lease_duration_seconds, lease.spec().lease_transitions), (Some(2), Some(0)));
    let seconds = [(); 3].map(|()| {
        lease.renew();
        crate::clock::second(lease.spec().renew_time.as_ref().unwrap()).unwrap()
    });
    assert!(seconds.is_sorted_by(|a, b| a < b), "{seconds:?}");
}

#[test]
fn a_record_beside_another_holder_does_not_count() {
    let annotations = json!({ HOLDER: record(1).to_string(), QUEUE: "not JSON" });
    assert!(lease("a_s-1", annotations.clone()).holder_record().is_some());
    let foreign = lease("a_s-2", annotations.clone());
    assert_eq!((foreign.holder, foreign.queue), (Some(Holder::Foreign("a_s-2".into())), Vec::new()));
    assert_eq!(lease("", annotations).holder, None);
}

#[test]
fn the_format_of_the_annotations_is_fixed() {
    assert_eq!([HOLDER, QUEUE, CHECKPOINT], ["election/holder", "election/queue", "election/checkpoint"]);
    let stored = json!({
        "id": "a", "session": "s", "serial": 1, "ttlMs": 1500, "value": "eA==", "token": 7,
        "attributes": "p=1", "request": { "text": "yield", "replaces": 8 },
    });
    let record: Record = serde_json::from_value(stored.clone()).unwrap();
    assert!(record.unknown.is_empty());
    assert_eq!(json!(record), stored);
    let stored = json!({ "token": 7, "sequence": 2, "value": "eA==" });
    let save: Save = serde_json::from_value(stored.clone()).unwrap();
    assert_eq!(json!(save), stored);
}

#[test]
fn a_write_keeps_what_it_does_not_know() {
    let mut later = record(1);
    later["zone"] = json!("eu");
    let annotations = json!({ QUEUE: json!([later]).to_string(), "team": "billing" });
    let written = lease("other", annotations).into_object();
    assert_eq!(serde_json::from_str::<Value>(&written.metadata.annotations[QUEUE]).unwrap(), json!([later]));
    assert_eq!(written.metadata.annotations["team"], "billing");
}

#[test]
fn a_full_queue_leaves_room_for_the_largest_value() {
    let mut lease = lease("", json!({}));
    let largest = |serial| Record {
        id: "x".repeat(MAX_NAME_BYTES),
        session: "0123456789abcdef".into(),
        value: Some(ByteString(vec![0; 256])),
        ..serde_json::from_value(record(serial)).unwrap()
    };
    let full = (0..).find_map(|serial| lease.enqueue(largest(serial)).err()).unwrap();
    assert!(full.is_retryable() && full.to_string().contains("the queue is full"), "{full}");
    assert!(lease.queue.len() > 280, "{}", lease.queue.len());
    lease.name_next();
    lease.set_value(&[0; MAX_VALUE_BYTES]);
    let bytes = |lease: ElectionLease| -> usize {
        lease.into_object().metadata.annotations.iter().map(|(key, value)| key.len() + value.len()).sum()
    };
    assert!(bytes(lease.clone()) < 250 * 1024, "{}", bytes(lease));

    let request = Request { text: "\"".repeat(MAX_REQUEST_BYTES), replaces: u64::MAX };
    lease.edit("0123456789abcdef-0", |holder| holder.request = Some(request)).unwrap().unwrap();
    lease.save_checkpoint(FencingToken::new(u64::MAX), u64::MAX, &[0; MAX_CHECKPOINT_BYTES]);
    assert!(bytes(lease.clone()) < 254 * 1024, "{}", bytes(lease));
}

#[test]
fn only_a_waiting_record_can_grow_too_large_for_the_queue() {
    let mut lease = lease("", json!({ QUEUE: json!([record(1), record(2), record(3)]).to_string() }));
    lease.name_next();
    let mut grow = |key| lease.edit(key, |record| record.value = Some(ByteString(vec![0; MAX_VALUE_BYTES])));
    assert_eq!([grow("s-2").unwrap(), grow("s-4").unwrap()], [Some(()), None]);
    assert!(grow("s-3").unwrap_err().to_string().contains("the queue is full"));
    assert_eq!(grow("s-1").unwrap(), Some(()));
}

#[test]
fn a_save_replaces_all_but_the_later_ones_of_its_leadership() {
    let mut lease = lease("", json!({}));
    let mut save = |token, sequence, value: &str| {
        lease.save_checkpoint(FencingToken::new(token), sequence, value.as_bytes());
        lease.checkpoint().unwrap().value
    };
    assert_eq!([save(5, 2, "a"), save(5, 1, "b"), save(5, 3, ""), save(6, 1, "c")], ["a", "a", "", "c"]);
}

#[test]
fn the_size_of_the_queue_follows_joins_and_edits() {
    let mut lease = ElectionLease::default();
    for serial in 1..4 {
        lease.enqueue(serde_json::from_value(record(serial)).unwrap()).unwrap();
        for bytes in [100, 10] {
            lease
                .edit(&format!("s-{serial}"), |it| it.value = Some(ByteString(vec![7; bytes])))
                .unwrap()
                .unwrap();
            assert_eq!(lease.queue_bytes, to_json(&lease.queue).len());
        }
        let mut stored = lease.into_object();
        stored.metadata.resource_version = Some(serial.to_string());
        lease = ElectionLease::parse(stored).unwrap();
    }
}
