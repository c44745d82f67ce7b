//! What all connections of one origin may have under way together.

use super::*;

/// So many connections of one origin, and one of another.
async fn crowd(count: usize) -> (Arc<Slow>, Vec<Channel>, Channel) {
    let handler = Arc::new(Slow::default());
    let context = Arc::new(context(&handler, ConnectionLimits::default()));
    let open = async |address| Channel::open(pipe_from(address, &context).0, &hello()).await.unwrap();
    let mut crowd = Vec::new();
    for _ in 0..count {
        crowd.push(open([10, 0, 0, 1]).await);
    }
    (handler, crowd, open([10, 0, 0, 2]).await)
}

#[tokio::test(start_paused = true)]
async fn lists_of_one_origin_are_a_few_however_many_connections_it_has() {
    let (handler, mut crowd, other) = crowd(3 * LISTS_PER_ORIGIN).await;
    crowd.push(other);
    let mut calls = begin(&crowd, 1, &Request::Candidates { election: "e".into(), after: 0 }).await;
    while let Some(answered) = calls.join_next().await {
        answered.unwrap().unwrap();
    }
    assert_eq!(handler.most.load(Ordering::SeqCst), LISTS_PER_ORIGIN + 1);
}

#[tokio::test(start_paused = true)]
async fn an_origin_with_too_many_bytes_of_requests_is_told_so_and_goes_on_to_renew() {
    let connections = REQUEST_BYTES_PER_ORIGIN / REQUEST_BYTES + 4;
    let most_bytes = too_much(connections, REQUEST_BYTES / 100_000, 100_000).await;
    assert!(most_bytes <= REQUEST_BYTES_PER_ORIGIN + 100_000, "{most_bytes}");
}

/// Each is a task, however short it is.
#[tokio::test(start_paused = true)]
async fn an_origin_with_too_many_requests_is_told_so_and_goes_on_to_renew() {
    too_much(REQUEST_BYTES_PER_ORIGIN / TASK / REQUESTS + 4, REQUESTS, 1).await;
}

#[tokio::test(start_paused = true)]
async fn an_origin_with_too_many_renewals_is_told_so_and_the_others_renew() {
    let (_handler, crowd, other) = crowd(RENEWALS_PER_ORIGIN / REQUESTS + 1).await;
    let renew = Request::Renew { session: 1, key: SessionKey::of(1) };
    let calls = begin(&crowd, REQUESTS, &renew).await;
    other.call(renew).await.unwrap();
    let answers = calls.join_all().await;
    let refused: Vec<_> = answers.into_iter().filter_map(Result::err).collect();
    assert_eq!(refused.len(), REQUESTS);
    let CallError::Failure(Failure::LimitExceeded { what }) = &refused[0] else { panic!("{}", refused[0]) };
    assert_eq!(what, "10.0.0.1 has 8192 renewals under way, the most it may: send fewer at once");
}

/// So many requests of so many bytes on each of so many connections: the most bytes that were under way at once.
async fn too_much(connections: usize, requests: usize, bytes: usize) -> usize {
    let (handler, crowd, other) = crowd(connections).await;
    let mut calls = begin(&crowd, requests, &read(bytes)).await;
    let renew = Request::Renew { session: 1, key: SessionKey::of(1) };
    for channel in &crowd {
        channel.call(renew.clone()).await.unwrap();
    }
    other.call(read(bytes)).await.unwrap();
    let (mut served, mut refused) = (0, 0);
    while let Some(answered) = calls.join_next().await {
        match answered.unwrap() {
            Ok(_) => served += 1,
            Err(CallError::Failure(Failure::LimitExceeded { what })) => {
                refused += 1;
                assert_eq!(
                    what,
                    "10.0.0.1 has 67108864 bytes of requests, and a KiB for each counted, under way, the most it may: \
                     send fewer at once"
                );
            }
            Err(other) => panic!("{other}"),
        }
    }
    assert!(served > 0 && refused > 0, "{served} served, {refused} refused");
    handler.most_bytes.load(Ordering::SeqCst)
}

#[tokio::test(start_paused = true)]
async fn connections_that_read_nothing_take_no_more_together_than_their_origin_may() {
    let handler = Arc::new(Slow::default());
    let context = Arc::new(context(&handler, ConnectionLimits::default()));
    let count = 2 * ANSWER_BYTES_PER_ORIGIN / ANSWER_BYTES;
    let (mut crowd, mut served) = (Vec::new(), Vec::new());
    for _ in 0..count {
        let (mut ours, ends) = pipe_from([10, 0, 0, 1], &context);
        ours.write_all(&frame::encode(&hello()).unwrap()).await.unwrap();
        for id in 0..100 {
            ours.write_all(&frame::encode(&ClientMessage::Call { id, request: observe("large") }).unwrap())
                .await
                .unwrap();
        }
        crowd.push(ours);
        served.push(ends);
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
    let share = |last| {
        let origin = Principal::address([10, 0, 0, last].into());
        context.limiter.admit(Sender::Client, origin).unwrap().1.shares
    };
    let large = frame::length(&ServerMessage::Item { id: 0, item: Item::View(large()) }).unwrap();
    assert!(share(1).answers().take(large).now_or_never().is_none(), "all of it is taken");
    assert!(share(2).answers().take(large).now_or_never().is_some());
    // They are given up, and so is what they have taken.
    for ends in served {
        tokio::time::timeout(WRITE_TIMEOUT * 3, ends).await.unwrap().unwrap().unwrap_err();
    }
    assert!(share(1).answers().take(large).now_or_never().is_some());
}

#[tokio::test]
async fn many_connections_have_no_more_streams_than_their_origin_may() {
    let context = Arc::new(context(&Arc::default(), ConnectionLimits::default()));
    let origin = Principal::address([10, 0, 0, 1].into());
    let (_place, caller) = context.limiter.admit(Sender::Client, origin).unwrap();
    let others: Vec<_> = std::iter::from_fn(|| caller.shares.stream()).collect();
    let observed = async |last| {
        let (ours, _served) = pipe_from([10, 0, 0, last], &context);
        let channel = Channel::open(ours, &hello()).await.unwrap();
        channel.stream(observe("e")).await.map(drop)
    };
    let refused = observed(1).await.unwrap_err();
    assert!(refused.to_string().contains("10.0.0.1 has 65536 streams"), "{refused}");
    observed(2).await.unwrap();
    drop(others);
    observed(1).await.unwrap();
}

#[tokio::test]
async fn a_connection_too_many_is_told_its_limit_and_one_that_ends_makes_room() {
    let limits = ConnectionLimits { clients: 3, per_origin: 2, ..ConnectionLimits::default() };
    let handler = Arc::new(Slow::default());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let stop = CancellationToken::new();
    tokio::spawn(serve(listener, Arc::new(context(&handler, limits)), stop.clone()));
    let open = async || Channel::open(TcpStream::connect(address).await.unwrap(), &hello()).await;
    let first = open().await.unwrap();
    let _second = open().await.unwrap();
    let refused = open().await.err().unwrap();
    assert_eq!(
        refused.to_string(),
        "the node takes no more connections now: 127.0.0.1 has the most connections it may (2); close some, or \
         try again later"
    );
    first.call(read(1)).await.unwrap();
    first.close("enough".into());
    drop(first);
    let again = async {
        while open().await.is_err() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(PATIENCE, again).await.unwrap();
    stop.cancel();
}

#[tokio::test]
async fn a_connection_that_is_closed_unheard_says_what_it_may_be() {
    let limits = ConnectionLimits { burst: 1, per_second: 0, ..ConnectionLimits::default() };
    let handler = Arc::new(Slow::default());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve(listener, Arc::new(context(&handler, limits)), CancellationToken::new()));
    let open = async || Channel::open(TcpStream::connect(address).await.unwrap(), &hello()).await;
    let first = open().await.unwrap();
    let error = open().await.err().unwrap();
    assert!(matches!(error, CallError::Connection(_)), "it may be tried again: {error:?}");
    assert!(error.to_string().contains("too many connections"), "{error}");
    first.call(read(1)).await.unwrap();
}
