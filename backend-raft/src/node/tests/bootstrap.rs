//! The checks that a node makes before it forms or joins a group.

use std::collections::BTreeMap;
use std::sync::Arc;

use election_embedded::network::Status;
use election_embedded::state_machine::Member;
use futures::FutureExt;
use openraft::RaftMetrics;
use openraft::async_runtime::WatchSender;
use openraft::type_config::TypeConfigExt;

use crate::node::bootstrap::{applied_membership, expected_address, list_conflict};
use crate::tests::samples::log_id;
use crate::types::{Membership, NodeId, TypeConfig};

#[test]
fn a_conflicting_member_list_is_described() {
    let list = |text: &str| -> BTreeMap<NodeId, String> {
        (1..).zip(text.split(',')).map(|(id, at)| (id, at.to_owned())).collect()
    };
    let member = |(id, address)| Member { id, address, votes: true };
    let unformed = |text, joins| Status { pristine: true, list: list(text), joins, ..Status::default() };
    let formed = |text| {
        let members: Vec<_> = list(text).into_iter().map(member).collect();
        Status { formed: true, members, used: vec![1, 2, 3, 9], ..Status::default() }
    };
    let ours = list("a:1,b:1,c:1");
    for (own, status, says) in [
        (2, unformed("a:1,b:1,c:1", false), None),
        (
            2,
            unformed("a:1,d:1,e:1", false),
            Some("was started with a different member list (1@a:1,2@d:1,3@e:1)"),
        ),
        (2, unformed("a:1,d:1,e:1", true), None),
        (2, formed("a:1,b:1,c:1"), None),
        // A stale list is fine if it has the right address for this node.
        (2, formed("a:1,b:1,x:1,y:1"), None),
        (2, formed("a:1,x:1"), Some("(1@a:1,2@x:1) has node 2 at x:1, but this node is configured at b:1")),
        (3, formed("a:1,b:1"), Some("ids cannot be reused")),
        (4, formed("a:1,b:1"), Some("4 is not a member of the existing group (1@a:1,2@b:1): set `join=yes`")),
        (2, Status { formed: true, ..Status::default() }, None),
    ] {
        let found = list_conflict(own, &ours, 1, &status);
        match (&found, says) {
            (None, None) => {}
            (Some(found), Some(says)) => assert!(found.contains(says), "{found}"),
            _ => panic!("{found:?} instead of {says:?}"),
        }
    }
}

/// A check made before Raft has read its log would find no members, and pass.
#[tokio::test]
async fn applied_membership_waits_until_the_log_is_read_and_applied() {
    let (raft, metrics) = TypeConfig::watch_channel(RaftMetrics::new_initial(1));
    let mut past = Box::pin(applied_membership(metrics));
    assert_eq!(past.as_mut().now_or_never(), None);
    let members = Membership::new(Some(log_id(3)), openraft::Membership::default());
    let mut told = RaftMetrics { membership_config: Arc::new(members), ..RaftMetrics::new_initial(1) };
    raft.send(told.clone()).unwrap();
    assert_eq!(past.as_mut().now_or_never(), None);
    told.last_applied = Some(log_id(2));
    raft.send(told.clone()).unwrap();
    assert_eq!(past.as_mut().now_or_never(), None);
    told.last_applied = Some(log_id(3));
    raft.send(told).unwrap();
    assert_eq!(past.await.unwrap().log_id(), &Some(log_id(3)));
}

#[test]
fn the_member_list_overrides_the_address_in_the_membership() {
    let member = |id, address: &str| Member { id, address: address.into(), votes: true };
    let mut status = Status { members: vec![member(1, "a:1"), member(2, "b:1")], ..Status::default() };
    assert_eq!(expected_address(2, &status), Some("b:1"));
    assert_eq!(expected_address(3, &status), None, "not a member");
    status.list = [(2, "c:1".into())].into();
    assert_eq!(expected_address(2, &status), Some("c:1"));
}
