//! Property tests: every configuration is either rejected or safe.

use std::time::Duration;

use election_core::backend::SessionOptionsExt;
use election_core::{ErrorKind, SessionOptions};
use proptest::prelude::*;
use testkit::config_strategies::{duration, url};

use crate::config::Config;

const PARAMETERS: &str =
    "root|ttl|drift|margin|timeout|ca|cert|key|domain|user|password|password_file|servers";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4_000))]

    #[test]
    fn a_config_is_rejected_or_safe(
        ttl in duration(), timeout in duration(), margin in prop::option::of(duration()), root in "[ -~]{0,20}",
        drift in prop_oneof![0.0..0.4, any::<f64>()],
    ) {
        let mut config = Config { root, session: SessionOptions::new(ttl, timeout), ..Config::default() };
        config.session.drift = drift;
        config.session.margin = margin;
        match config.validate() {
            Ok(()) => {
                let granted = config.requested_ttl();
                prop_assert!(granted >= ttl && !granted.is_zero());
                let timing = config.timing(Duration::MAX);
                let real = timing.validity().as_secs_f64() / (1.0 - drift);
                prop_assert!(real <= timing.ttl.as_secs_f64() * (1.0 + 1e-9));
                prop_assert!(timing.validity() >= timing.renew_every + timing.attempt_timeout * 2);
                // Three attempts to open a session fit in the timeout.
                prop_assert!(crate::session::open_attempt_timeout(&config) * 3 <= timeout);
            }
            Err(error) => prop_assert_eq!(error.kind(), ErrorKind::InvalidConfig),
        }
    }

    #[test]
    fn parsing_never_panics(text in url("etcds?", PARAMETERS)) {
        if let Err(error) = text.parse::<Config>() {
            prop_assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        }
    }

    #[test]
    fn a_url_round_trips(
        hosts in prop::collection::vec("[a-z][a-z0-9-]{0,8}:[1-9][0-9]{0,3}", 1..4),
        ttl in 2_000u64..100_000, timeout in 10u64..60_000, drift in 0.0..0.05, root in "(/[a-z]{1,5}){1,3}",
    ) {
        let url = format!("etcd://{}?ttl={ttl}ms&timeout={timeout}ms&drift={drift}&root={root}", hosts.join(","));
        let read = url.parse::<Config>().unwrap();
        prop_assert_eq!(read.servers, hosts);
        let mut session = SessionOptions::new(Duration::from_millis(ttl), Duration::from_millis(timeout));
        session.drift = drift;
        prop_assert_eq!(read.session, session);
        prop_assert_eq!(read.root, root);
    }

    #[test]
    fn no_message_shows_a_misplaced_password(password in "[A-Z]{8,12}", before in "(ttl=5s[?;]password=|user=u&password=a&)") {
        let error = format!("etcd://host?{before}{password}").parse::<Config>().unwrap_err();
        prop_assert!(!format!("{error} {error:?}").contains(&password), "{}", error);
    }

    #[test]
    fn no_message_shows_a_password(password in "[A-Z]{8,12}", wrong in "(\\?nonsense=1|:port|/path|\\?ttl=0s|%zz)") {
        let error = format!("etcd://user:{password}@host{wrong}").parse::<Config>().unwrap_err();
        let shown = format!("{error} {error:?}");
        prop_assert!(!shown.contains(&password), "{}", shown);
    }
}
