//! Unit tests of the value types: backoff, names, errors and timing.

use std::time::Duration;

use super::*;
use crate::error::ErrorExt;
use crate::session::timing::TimingExt;

#[test]
fn backoff_grows_to_the_maximum_and_resets() {
    let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(80));
    for ceiling in [10, 20, 40, 80, 80] {
        let delay = backoff.next_delay();
        assert!(delay <= Duration::from_millis(ceiling) && delay >= Duration::from_millis(ceiling) / 2);
    }
    backoff.reset();
    assert!(backoff.next_delay() <= Duration::from_millis(10));
}

#[test]
fn invalid_names_are_rejected_with_the_reason() {
    assert!(ElectionName::new("a").is_ok());
    assert!(ElectionName::new("x".repeat(128)).is_ok());
    for (bad, says) in [
        (String::new(), "empty"),
        ("x".repeat(129), "129 bytes, the limit is 128"),
        ("a/b".into(), "contains '/'"),
        ("ä".into(), "contains 'ä'"),
        ("a b".into(), "contains ' '"),
        (".hidden".into(), "starts with '.'"),
    ] {
        let error = ElectionName::new(&bad).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        assert!(error.to_string().contains(says), "{error}");
    }
}

#[test]
fn values_are_limited_to_64_kib() {
    let candidate = Candidate::new("c").unwrap();
    assert!(candidate.clone().with_value(vec![0; MAX_VALUE_BYTES]).is_ok());
    let error = candidate.with_value(vec![0; MAX_VALUE_BYTES + 1]).unwrap_err();
    assert!(error.to_string().contains("65537 bytes, the limit is 65536"), "{error}");
}

#[test]
fn display_is_one_line_that_names_everything() {
    let error = Error::new(ErrorKind::Unavailable, Operation::Campaign)
        .with_backend("etcd")
        .with_election("billing")
        .with_message("no endpoint of h1:2379, h2:2379 answered within 3s: is the cluster up?")
        .with_source("connection\nrefused");
    assert_eq!(
        error.to_string(),
        "etcd: campaign in election \"billing\": unavailable: no endpoint of h1:2379, h2:2379 answered \
         within 3s: is the cluster up? (connection refused)"
    );
}

#[test]
fn a_chain_of_errors_names_each_cause_once() {
    #[derive(Debug, thiserror::Error)]
    #[error("cannot connect")]
    struct Connect(#[source] std::io::Error);

    let refused = || Connect(std::io::Error::other("port closed"));
    for message in ["is it up?", "port closed: is it up?", "cannot connect: is it up?"] {
        let error = Error::new(ErrorKind::Unavailable, Operation::Connect)
            .with_message(message)
            .with_source(refused());
        let chain = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
        let report = chain.map(ToString::to_string).collect::<Vec<_>>().join(": ");
        for cause in ["cannot connect", "port closed"] {
            assert_eq!(report.matches(cause).count(), 1, "{report}");
        }
        assert!(
            error.downcast_ref::<Connect>().is_some() && error.downcast_ref::<std::io::Error>().is_some()
        );
    }
}

#[test]
fn an_error_without_a_message_gives_the_advice_of_its_kind() {
    let error = Error::new(ErrorKind::NotLeader, Operation::Resign);
    assert_eq!(error.to_string(), "resign: not the leader: stop the work; campaign again to lead");
}

#[test]
fn with_drift_keeps_the_timing_valid() {
    let ttl = Duration::from_secs(2);
    let timing = Timing::for_ttl(ttl);
    assert_eq!(timing.with_drift(timing.drift), timing);
    for drift in [0.0, 0.1, 0.35, 0.9] {
        let timing = timing.with_drift(drift);
        timing.validate(0).unwrap();
        assert!(timing.validity() <= ttl.mul_f64(1.0 - drift));
    }
    // The same drift without scaled renewals is rejected.
    assert!(Timing { drift: 0.35, ..timing }.validate(0).is_err());
    for nonsense in [1.0, 1.5, -0.1, f64::NAN] {
        assert!(timing.with_drift(nonsense).validate(0).is_err());
        assert_eq!(timing.with_drift(nonsense).with_drift(timing.drift), timing);
    }
}

#[test]
fn the_default_proportions_hold_for_every_ttl() {
    for millis in [20, 100, 1_000, 10_000, 86_400_000] {
        Timing::for_ttl(Duration::from_millis(millis)).validate(0).unwrap();
    }
}

#[test]
fn an_unsafe_timing_reports_actual_and_required_validity() {
    let mut timing = Timing::for_ttl(Duration::from_secs(3));
    timing.renew_every = Duration::from_secs(2);
    let error = timing.validate(0).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig);
    let text = error.to_string();
    assert!(text.contains("= 2.94s") && text.contains("= 3.5s is needed"), "{text}");
}

#[test]
fn out_of_range_timings_are_rejected() {
    let good = Timing::for_ttl(Duration::from_secs(3));
    for bad in [
        Timing { drift: 1.0, ..good },
        Timing { drift: -0.1, ..good },
        Timing { drift: f64::NAN, ..good },
        Timing { ttl: Duration::ZERO, ..good },
        Timing { ttl: Duration::MAX, ..good },
        Timing { renew_every: Duration::ZERO, ..good },
        Timing { attempt_timeout: Duration::ZERO, ..good },
        Timing { margin: Duration::from_secs(5), ..good },
        // The sum overflows a `Duration`.
        Timing { renew_every: Duration::MAX, ..good },
        Timing { attempt_timeout: Duration::MAX, ..good },
    ] {
        assert!(bad.validate(0).is_err(), "{bad:?}");
        let _ = bad.validity();
    }
}

/// `main` and `unwrap` print an error with `Debug`.
#[test]
fn the_debug_form_of_an_error_is_readable_and_names_each_cause() {
    #[derive(Debug, thiserror::Error)]
    #[error("transport error")]
    struct Transport(#[source] std::io::Error);

    let error = Error::invalid_config("`ttl` is too short").with_backend("etcd");
    assert_eq!(format!("{error:?}"), "etcd: configure: invalid configuration: `ttl` is too short");
    let error = error.with_source(Transport(std::io::Error::other("connection refused")));
    assert_eq!(format!("{error:?}"), format!("{error}: connection refused"));
    assert!(format!("{error:#?}").contains("kind: InvalidConfig"));
}
