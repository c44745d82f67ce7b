use election_conformance::assert_safe;
use futures::FutureExt;

use super::*;

fn leader(token: u64) -> Leader {
    Leader { id: "c".into(), value: bytes::Bytes::new(), token: FencingToken::new(token) }
}

fn elected(token: u64) -> LeaderEvent {
    LeaderEvent::Elected(leader(token))
}

#[test]
fn tokens_never_decrease_and_no_event_repeats() {
    let mut filter = EventFilter::default();
    assert!(filter.filter(LeaderEvent::Vacant).is_some());
    assert!(filter.filter(LeaderEvent::Vacant).is_none());
    assert!(filter.filter(elected(5)).is_some());
    assert!(filter.filter(elected(4)).is_none());
    let gone = |nanos| LeaderEvent::Disconnected { since: Instant::from_nanos(nanos), last: None };
    let shown = filter.filter(gone(1)).unwrap();
    assert_eq!(shown, LeaderEvent::Disconnected { since: Instant::from_nanos(1), last: Some(leader(5)) });
    assert!(filter.filter(gone(2)).is_none());
    assert!(filter.filter(elected(5)).is_some());
}

#[tokio::test]
async fn an_observer_waits_for_a_state_that_was_read_since_it_began() {
    let (mut feed, mut events) = LeaderFeed::with_observer();
    feed.publish(Some(leader(1))).unwrap();
    assert_safe!(
        events.next().now_or_never().is_none(),
        "it may be older than a claim before the observation"
    );
    feed.read_requested().await;
    feed.publish_read(feed.begin_read(), Some(leader(2))).unwrap();
    assert_eq!(events.next().await.unwrap().unwrap(), elected(2));
    assert!(feed.read_requested().now_or_never().is_none());
    feed.publish(None).unwrap();
    assert_eq!(events.next().await.unwrap().unwrap(), LeaderEvent::Vacant);
    let error = feed.publish(Some(leader(1))).unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("restored from a backup"), "{error}");
}

#[tokio::test]
async fn an_observer_started_in_an_outage_gets_disconnected() {
    let (mut feed, mut events) = LeaderFeed::with_observer();
    feed.disconnected(Instant::from_nanos(7));
    let event = events.next().await.unwrap().unwrap();
    assert_eq!(event, LeaderEvent::Disconnected { since: Instant::from_nanos(7), last: None });
}
