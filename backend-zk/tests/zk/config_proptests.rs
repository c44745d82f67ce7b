//! Property tests: every configuration is either rejected or safe.

use std::time::Duration;

use election_core::Kind;
use election_zk::Config;
use proptest::prelude::*;
use testkit::config_strategies::{duration, url};

const PARAMETERS: &str = "ttl|root|timeout|drift|margin";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4_000))]

    #[test]
    fn a_config_is_rejected_or_safe(
        ttl in duration(), timeout in duration(), margin in prop::option::of(duration()),
        root in "[ -~]{0,20}", named in any::<bool>(), drift in prop_oneof![0.0..0.4, any::<f64>()],
    ) {
        let root = if named { "/election".to_owned() } else { root };
        let config = Config { root, ttl, timeout, drift, margin, ..Config::default() };
        let timing = config.timing(ttl);
        match config.validate() {
            Ok(()) => {
                let real = timing.validity().as_secs_f64() / (1.0 - drift);
                // The validity is rounded to a nanosecond.
                prop_assert!(real <= ttl.as_secs_f64() * (1.0 + 1e-9) + 1e-9);
                // The validity covers a proof that is one renewal behind, plus one failed attempt.
                prop_assert!(timing.validity() >= timing.renew_every * 2 + timing.attempt_timeout * 2);
            }
            Err(error) => prop_assert_eq!(error.kind(), Kind::InvalidConfig),
        }
    }

    #[test]
    fn parsing_never_panics(text in url("zks?", PARAMETERS)) {
        if let Err(error) = Config::parse(&text) {
            prop_assert_eq!(error.kind(), Kind::InvalidConfig);
        }
    }

    #[test]
    fn a_url_round_trips(
        endpoints in prop::collection::vec("[a-z][a-z0-9-]{0,8}:[1-9][0-9]{0,3}", 1..4),
        ttl in 200u64..100_000, timeout in 1u64..60_000, root in "(/[a-y]{1,5}){1,3}",
    ) {
        let hosts = endpoints.join(",");
        let url = format!("zk://{hosts}?ttl={ttl}ms&timeout={timeout}ms&root={root}");
        let read = Config::parse(&url).unwrap();
        prop_assert_eq!(read.endpoints, endpoints);
        prop_assert_eq!(read.ttl, Duration::from_millis(ttl));
        prop_assert_eq!(read.timeout, Duration::from_millis(timeout));
        prop_assert_eq!(read.root, root);
    }

    #[test]
    fn no_message_shows_a_password(password in "[A-Z]{8,12}", wrong in "(\\?nonsense=1|:port|/path|\\?ttl=0s|%zz)") {
        let error = Config::parse(&format!("zk://user:{password}@host{wrong}")).unwrap_err();
        let shown = format!("{error} {error:?}");
        prop_assert!(!shown.contains(&password), "{}", shown);
    }
}
