//! What one connection may have under way.

use super::*;

#[tokio::test(start_paused = true)]
async fn requests_beyond_the_bounds_wait_and_all_are_served() {
    let handler = Arc::new(Slow::default());
    let (ours, _served) = pipe(&handler);
    let channel = Channel::open(ours, &hello()).await.unwrap();
    for (count, bytes) in [(3 * REQUESTS, 1), (150, 60_000)] {
        let mut calls = begin(std::slice::from_ref(&channel), count, &read(bytes)).await;
        while let Some(answered) = calls.join_next().await {
            answered.unwrap().unwrap();
        }
    }
    assert_eq!(handler.most.load(Ordering::SeqCst), REQUESTS);
    let most_bytes = handler.most_bytes.load(Ordering::SeqCst);
    assert!(most_bytes <= REQUEST_BYTES && most_bytes > REQUEST_BYTES / 2, "{most_bytes}");
}

#[tokio::test(start_paused = true)]
async fn lists_are_made_a_few_at_a_time_and_delay_nothing_else() {
    let handler = Arc::new(Slow::default());
    let (ours, _served) = pipe(&handler);
    let channel = Channel::open(ours, &hello()).await.unwrap();
    let queue = Request::Candidates { election: "e".into(), after: 0 };
    let mut calls = begin(std::slice::from_ref(&channel), 100, &queue).await;
    assert_eq!(handler.now.load(Ordering::SeqCst), LISTS);
    channel.call(read(1)).await.unwrap();
    assert_eq!(handler.now.load(Ordering::SeqCst), LISTS, "lists are still being made");
    while let Some(answered) = calls.join_next().await {
        answered.unwrap().unwrap();
    }
    assert_eq!(handler.most.load(Ordering::SeqCst), LISTS + 1);
}

#[tokio::test]
async fn a_stream_too_many_is_refused_and_leaves_the_others() {
    let handler = Arc::new(Slow::default());
    let (ours, _served) = pipe(&handler);
    let channel = Channel::open(ours, &hello()).await.unwrap();
    let open: Vec<_> = stream::iter(0..STREAMS)
        .map(|_| channel.stream(observe("e")))
        .buffered(100)
        .map(Result::unwrap)
        .collect()
        .await;
    let refused = channel.stream(observe("e")).await.err().unwrap();
    assert!(
        matches!(&refused, CallError::Failure(Failure::LimitExceeded { what }) if what.contains("16384 streams"))
    );
    channel.call(read(1)).await.unwrap();
    let session = Request::WatchSession { session: 1, key: SessionKey::of(1) };
    channel.stream(session).await.expect("a session is always heard of");
    drop(open);
    let again = async {
        while channel.stream(observe("e")).await.is_err() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(PATIENCE, again).await.expect("those that ended make room");
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_takes_no_answers_is_given_up() {
    for (request, count) in [(read(1), u64::MAX), (observe("large"), 1000)] {
        let handler = Arc::new(Slow::default());
        let (mut ours, served) = pipe(&handler);
        ours.write_all(&frame::encode(&hello()).unwrap()).await.unwrap();
        // It goes on to show that it lives, but reads nothing.
        let asking = tokio::spawn(async move {
            for id in 0..count {
                let call = ClientMessage::Call { id, request: request.clone() };
                if ours.write_all(&frame::encode(&call).unwrap()).await.is_err() {
                    return;
                }
            }
            while ours.write_all(&frame::encode(&ClientMessage::Ping).unwrap()).await.is_ok() {
                tokio::time::sleep(SILENCE / 4).await;
            }
        });
        let ended = tokio::time::timeout(WRITE_TIMEOUT * 3, served).await.unwrap().unwrap().unwrap_err();
        assert!(ended.to_string().contains("takes nothing of what is sent"), "{ended}");
        asking.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn many_large_answers_to_one_slow_caller_all_arrive() {
    const STREAMS: u64 = 1000;
    let handler = Arc::new(Slow::default());
    let (mut ours, _served) = pipe(&handler);
    ours.write_all(&frame::encode(&hello()).unwrap()).await.unwrap();
    for id in 0..STREAMS {
        ours.write_all(&frame::encode(&ClientMessage::Call { id, request: observe("large") }).unwrap())
            .await
            .unwrap();
    }
    // It still reads nothing; others are served.
    let (other, _other_served) = pipe(&handler);
    let other = Channel::open(other, &hello()).await.unwrap();
    other.call(read(1)).await.unwrap();
    other.stream(observe("large")).await.unwrap().next().await.unwrap();

    let (read, mut write) = tokio::io::split(ours);
    let pings = tokio::spawn(async move {
        while write.write_all(&frame::encode(&ClientMessage::Ping).unwrap()).await.is_ok() {
            tokio::time::sleep(SILENCE / 4).await;
        }
    });
    let mut reader = FrameReader::new(read, MAX_MEMBER);
    reader.next::<Greeting>(PATIENCE).await.unwrap().unwrap().unwrap();
    let mut told = std::collections::BTreeSet::new();
    while (told.len() as u64) < STREAMS {
        if let ServerMessage::Item { id, item } = reader.next(PATIENCE).await.unwrap().unwrap() {
            assert_eq!(item, Item::View(large()));
            assert!(told.insert(id));
        }
    }
    pings.abort();
}
