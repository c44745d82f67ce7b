use std::cell::RefCell;

use super::*;
use crate::error::Operation;

const LIMIT: Duration = Duration::from_secs(3);

/// Sends one request to servers that always answer the same. Returns its outcome, and the servers that were asked.
async fn call(answers: &[Option<ErrorKind>]) -> (Result<usize, ErrorKind>, Vec<usize>) {
    let servers = ServerList::new(answers.to_vec());
    let asked = RefCell::new(Vec::new());
    let attempt = |index: usize, _| {
        asked.borrow_mut().push(index);
        std::future::ready(servers[index].map_or(Ok(index), |kind| Err(Error::new(kind, Operation::Connect))))
    };
    let outcome = servers.call(Retry::within(LIMIT), attempt).await;
    (outcome.map_err(|error| error.kind()), asked.into_inner())
}

#[tokio::test(start_paused = true)]
async fn the_next_server_is_tried_without_a_pause() {
    let start = Instant::now();
    let (outcome, asked) = call(&[Some(ErrorKind::Timeout), Some(ErrorKind::PermissionDenied), None]).await;
    assert_eq!((outcome, asked, start.elapsed()), (Ok(2), vec![0, 1, 2], Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_final_when_all_servers_refuse() {
    assert_eq!(
        call(&[Some(ErrorKind::PermissionDenied); 3]).await,
        (Err(ErrorKind::PermissionDenied), vec![0, 1, 2])
    );
}

#[tokio::test(start_paused = true)]
async fn the_refusal_of_one_server_is_not_reported_while_another_is_down() {
    let (down, refusing) = (Some(ErrorKind::Unavailable), Some(ErrorKind::PermissionDenied));
    for answers in [[down, refusing], [refusing, down]] {
        let start = Instant::now();
        assert_eq!(call(&answers).await.0, Err(ErrorKind::Unavailable));
        assert!((LIMIT * 7 / 8..=LIMIT).contains(&start.elapsed()), "{:?}", start.elapsed());
    }
}

#[test]
fn requests_that_fail_together_move_by_one_server() {
    let servers = ServerList::new(vec!["a", "b", "c"]);
    servers.fail_over(0);
    servers.fail_over(0);
    assert_eq!(servers[servers.current()], "b");
}

#[tokio::test(start_paused = true)]
async fn other_requests_do_not_make_one_refusal_count_twice() {
    let servers = ServerList::new(vec![ErrorKind::PermissionDenied, ErrorKind::Unavailable]);
    servers.prefer(1);
    let attempt =
        |index: usize, _| std::future::ready(Err::<(), _>(Error::new(servers[index], Operation::Connect)));
    let other_requests = async {
        loop {
            sleep(Duration::from_millis(1)).await;
            servers.fail_over(1);
        }
    };
    let outcome = tokio::select! {
        biased;
        outcome = servers.call(Retry::within(LIMIT), attempt) => outcome,
        never = other_requests => never,
    };
    assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn a_refusal_that_uses_up_the_time_is_not_final() {
    let attempt = |_, left| async move {
        sleep(left).await;
        Err::<(), _>(Error::new(ErrorKind::PermissionDenied, Operation::Connect))
    };
    let error =
        ServerList::new(vec!["slow", "never asked"]).call(Retry::within(LIMIT), attempt).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
}
