//! Unit tests of the request limiter, record names and URL parsing.

use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::url::{Parameter, decode, duration, encode, parameters};
use super::{RequestLimiter, check_record_format, record_id};
use crate::{Error, ErrorKind, Result};

const TIMEOUT: Duration = Duration::from_secs(3);

/// Together the requests take a minute, far longer than the timeout.
#[tokio::test(start_paused = true)]
async fn requests_wait_as_long_as_others_are_answered() {
    let limiter = Arc::new(RequestLimiter::new(2));
    let mut requests = JoinSet::new();
    for _ in 0..120 {
        let limiter = limiter.clone();
        requests.spawn(async move {
            let permit = limiter.acquire(TIMEOUT).await?;
            sleep(Duration::from_secs(1)).await;
            permit.answered();
            Ok::<_, Error>(())
        });
    }
    let start = Instant::now();
    requests.join_all().await.into_iter().collect::<Result<()>>().unwrap();
    assert_eq!(start.elapsed(), Duration::from_secs(60));
}

#[tokio::test(start_paused = true)]
async fn a_request_of_any_weight_gets_its_turn() {
    let limiter = RequestLimiter::new(4);
    let light = limiter.acquire(TIMEOUT).await.unwrap();
    assert_eq!(limiter.acquire_many(100, TIMEOUT).await.unwrap_err().kind(), ErrorKind::Unavailable);
    drop(light);
    let heavy = limiter.acquire_many(100, TIMEOUT).await.unwrap();
    assert_eq!(limiter.acquire(TIMEOUT).await.unwrap_err().kind(), ErrorKind::Unavailable);
    drop(heavy);
    limiter.acquire(TIMEOUT).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn requests_fail_when_none_is_answered() {
    let limiter = RequestLimiter::new(1);
    let _in_flight = limiter.acquire(TIMEOUT).await.unwrap();
    let start = Instant::now();
    assert_eq!(limiter.acquire(TIMEOUT).await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(start.elapsed(), TIMEOUT);
}

#[test]
fn fields_of_a_later_version_are_ignored_and_a_later_format_is_refused() {
    for name in ["worker-1", "worker-1,zone=eu", "worker-1!2", "worker-1!2,zone=eu"] {
        assert_eq!(record_id(name), "worker-1");
        match check_record_format(name) {
            Ok(()) => assert!(!name.contains('!'), "{name}"),
            Err(error) => {
                let error = error.to_string();
                assert!(error.contains("has format 2, and this version reads format 1: upgrade"), "{error}");
            }
        }
    }
}

#[test]
fn a_query_is_split_into_parameters() {
    let all: Vec<_> = parameters("&ttl=5s&data=a%2Fb+c&&join").map(Result::unwrap).collect();
    let expected = [("ttl", "5s"), ("data", "a/b+c"), ("join", "")];
    assert_eq!(all, expected.map(|(name, value)| (name, value.to_owned())));
}

#[test]
fn a_bare_percent_sign_stays_and_a_decoding_error_does_not_quote_the_value() {
    for text in ["%", "%2", "%zz", "%+1", "%€"] {
        assert_eq!(decode("password", text).unwrap(), text);
    }
    for text in ["hush%ff", "%c3hush"] {
        let error = decode("password", text).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        let says = format!("{error} {error:?}");
        assert!(says.contains("password is not percent-encoded") && !says.contains("hush"), "{says}");
    }
}

#[test]
fn durations_and_numbers_are_parsed() {
    for (text, millis) in [("0ms", 0), ("1.5s", 1_500), ("5s", 5_000), ("2m", 120_000)] {
        assert_eq!(duration("ttl", text).unwrap(), Duration::from_millis(millis));
    }
    let too_long = [
        "99999999999999999999s",
        "18446744073709551615s999999999ns1ns",
        "18446744073709551615s1000ms",
        "1844674407 3709551615s1000ms",
        "101y",
    ];
    for text in ["", "5", "s", "-1s", "5x", "5s5"].into_iter().chain(too_long) {
        let error = duration("ttl", text).unwrap_err().to_string();
        assert!(error.contains(&format!("ttl is {text:?}: expected a number with a unit")), "{error}");
    }
    assert_eq!(f64::parse("drift", "0.05".into()).unwrap(), 0.05);
    assert!(
        f64::parse("drift", "fast".into())
            .unwrap_err()
            .to_string()
            .contains("drift is \"fast\": expected a fraction")
    );
    assert!(u64::parse("node", "one".into()).unwrap_err().to_string().contains("node is"));
}

#[test]
fn paths_stay_readable() {
    assert_eq!(encode("/var/lib/node-1_a.b~/50% & more+"), "/var/lib/node-1_a.b~/50%25%20%26%20more%2B");
}

proptest! {
    #[test]
    fn encoding_round_trips(text: String) {
        let query = format!("data={}", encode(&text));
        let all: Vec<_> = parameters(&query).map(Result::unwrap).collect();
        prop_assert_eq!(all, [("data", text)]);
    }

    #[test]
    fn url_parsing_never_panics(text: String) {
        let _ = (decode("name", &text), duration("name", &text), parameters(&text).count());
    }
}
