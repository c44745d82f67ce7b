use std::iter::successors;

use proptest::prelude::*;

use super::*;

fn ticks_after(schedule: &str, time: &str) -> impl Iterator<Item = Tick> + use<> {
    let schedule: Schedule = schedule.parse().unwrap();
    successors(schedule.after(tick(time)), move |tick| schedule.after(*tick))
}

#[track_caller]
fn assert_ticks(schedule: &str, after: &str, expected: &[&str]) {
    let expected: Vec<_> = expected.iter().map(|time| tick(&format!("{time}Z"))).collect();
    let found: Vec<_> = ticks_after(schedule, after).take(expected.len()).collect();
    assert_eq!(found, expected, "{schedule}");
}

/// The expected ticks follow crontab(5). [`START`] is a Monday.
#[test]
fn expressions_mean_what_they_mean_to_vixie_cron() {
    for (schedule, days) in [
        ("0 0 * * 0", [10, 17, 24]),
        ("0 0 * * 7", [10, 17, 24]),
        ("0 0 * * sun", [10, 17, 24]),
        ("@weekly", [10, 17, 24]),
        ("0 0 * * 5-7", [8, 9, 10]),
        ("0 0 * * Fri-Sun", [8, 9, 10]),
        ("0 0 * * 0-sun", [10, 17, 24]),
        ("0 0 * JAN mon,wed", [6, 11, 13]),
        ("@daily", [5, 6, 7]),
        ("@midnight", [5, 6, 7]),
        ("00  00\t1-20/5 01 *", [6, 11, 16]),
        // Either day field matches...
        ("0 0 13 * 5", [8, 13, 15]),
        ("0 0 1-31/2 * 5", [5, 7, 8]),
        // ...unless one begins with a star.
        ("0 0 */2 * 2,5", [5, 15, 19]),
        ("0 0 5-12 * */3", [6, 9, 10]),
    ] {
        let found: Vec<_> = ticks_after(schedule, START).take(3).collect();
        assert_eq!(found, days.map(|day| at((day - 4) * 86_400)), "{schedule}");
    }
    assert_ticks("@hourly", START, &["2027-01-04T01:00:00"]);
    assert_ticks("@monthly", START, &["2027-02-01T00:00:00"]);
    assert_ticks("@yearly", START, &["2028-01-01T00:00:00"]);
    assert_ticks("@annually", START, &["2028-01-01T00:00:00"]);
    assert_ticks("*/45 * * * *", START, &["2027-01-04T00:45:00", "2027-01-04T01:00:00"]);
    assert_ticks("*/90 * * * *", START, &["2027-01-04T01:00:00", "2027-01-04T02:00:00"]);
    assert_ticks("0 0 31 * *", START, &["2027-01-31T00:00:00", "2027-03-31T00:00:00"]);
    assert_ticks("0 0 29 2 *", START, &["2028-02-29T00:00:00", "2032-02-29T00:00:00"]);
}

/// The expected ticks follow robfig/cron 3.0.1, the parser that Kubernetes uses.
#[test]
fn forms_that_vixie_cron_lacks_mean_what_they_mean_to_kubernetes() {
    for (schedule, plain) in [
        ("0/5 * * * *", "*/5 * * * *"),
        ("5/20 3/10 1/15 feb/5 *", "5,25,45 3,13,23 1,16,31 2,7,12 *"),
        ("? ? ? ? ?", "* * * * *"),
        ("0 0 ? * 2-6", "0 0 * * TUE-SAT"),
        ("0 0 13 * ?", "0 0 13 * *"),
        ("0,,30, * * * *", "0,30 * * * *"),
        ("TZ=Asia/Tokyo 0 9 * * *", "0 0 * * *"),
        ("@every 1.5h", "@every 1h30m"),
        // A weekday range without an end stops at Saturday, so it does not include Sunday.
        ("0 0 * * 1/2", "0 0 * * MON,WED,FRI"),
        // Either day field matches, unless one has a star without a step.
        ("0 0 ?/2 * MON", "0 0 1-31/2 * MON"),
        ("0 0/12 */2 * MON", "0 0,12 1-31/2 * MON"),
        ("0 0 1,? * MON", "0 0 * * MON"),
    ] {
        assert!(ticks_after(schedule, START).take(99).eq(ticks_after(plain, START).take(99)), "{schedule}");
    }
}

#[test]
fn weekday_numbers_and_years_of_quartz_and_aws_are_refused_with_a_remedy_that_works() {
    for (schedule, says, mended, day) in [
        ("0 0 12 ? * 2-6", r#""2-6", the day of the week: write "MON-FRI""#, "0 0 12 ? * MON-FRI", 4),
        ("0 0 12 ? * 2-6", r#""?" with "*" if 1 is Monday"#, "0 0 12 * * 2-6", 5),
        ("0 0 12 ? * 1,7", "SUN,SAT", "0 0 12 ? * SUN,SAT", 9),
        ("0 0 12 ? * 3/2", "TUE/2", "0 0 12 ? * TUE/2", 5),
        ("0 0 12 ? * 6#3", "FRI#3", "0 0 12 ? * FRI#3", 15),
        ("0 0 12 ? * 6L", "FRIL", "0 0 12 ? * FRIL", 29),
        ("0 12 ? * 6#3", "FRI#3", "0 12 ? * FRI#3", 15),
        ("0 0 12 L * ? 2027", r#""2027", the year"#, "0 0 12 L * ?", 31),
        ("0 0 12 ? * 1 *", r#"write "SUN" instead of "1""#, "0 0 12 ? * SUN", 10),
        ("0 12 * * ? *", r#""*", the year"#, "0 12 * * ?", 4),
        ("0 12 ? * WED *", "remove it", "0 12 ? * WED", 6),
        ("0 12 ? * 2-6 *", r#"remove it, and write "MON-FRI""#, "0 12 ? * MON-FRI", 4),
    ] {
        let error = schedule.parse::<Schedule>().expect_err(schedule);
        assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains(says), "{error}");
        assert_ticks(mended, START, &[&format!("2027-01-{day:02}T12:00:00")]);
    }
    // Quartz has no day 0.
    assert_ticks("0 0 12 ? * 0", START, &["2027-01-10T12:00:00"]);
}

/// Covers each kind of difference that a comparison with Python's cronsim 2.9 found. Times are in UTC.
#[test]
fn odd_changes_of_the_clock_give_the_same_tick_from_any_start() {
    for (schedule, from, next) in [
        // The interval that the clock change skips ends on a day that does not match.
        ("America/Nuuk 30 23 * * SAT", "2027-03-27T12:00", "2027-03-28T01:00"),
        ("Pacific/Apia 0 12 30 * *", "2011-12-29T12:00", "2011-12-30T10:00"),
        // The clock moves by part of an hour, or within an hour: cronsim misses ticks.
        ("Australia/Lord_Howe * 2 * * *", "2012-03-31T14:00", "2012-03-31T15:30"),
        ("Asia/Kathmandu * 1 * * *", "1985-12-31T15:00", "1985-12-31T19:15"),
        ("Pacific/Chatham * 3 * * *", "2024-09-28T10:00", "2024-09-28T14:00"),
        // The clock is set back across midnight, to the previous day.
        ("America/St_Johns 1 * 1 * *", "2008-11-02T02:21", "2008-11-02T02:31"),
        // Midnight does not occur: cronsim is an hour off with wildcards.
        ("America/Havana * 0 * * SUN", "2014-03-09T04:00", "2014-03-16T04:00"),
        ("America/Sao_Paulo * 1 * * SUN", "2016-10-16T02:00", "2016-10-16T03:00"),
        // When a local time occurs twice, cronsim jumps back to the first occurrence.
        ("Antarctica/Troll 30 2 * * *", "2026-10-25T00:30", "2026-10-26T02:30"),
        // Unlike us, cronsim never treats six fields as a fixed time, and does treat `0/2` as a fixed time.
        ("Africa/Casablanca 0 30 2 * * *", "2024-04-14T00:00", "2024-04-14T02:00"),
        ("Europe/Berlin 0 0/2 * * *", "2024-03-30T23:00", "2024-03-31T02:00"),
    ] {
        let schedule: Schedule = format!("TZ={schedule}").parse().unwrap();
        let [from, next] = [from, next].map(|time| tick(&format!("{time}:00Z")));
        for early in (1..=next.seconds_since(from)).rev().step_by(600).chain([1]) {
            assert_eq!(schedule.after(next.minus(early)), Some(next), "{schedule}, {early} s before");
        }
    }
}

#[test]
fn seconds_and_periods_go_down_to_one_second() {
    for schedule in ["* * * * * *", "@every 1s"] {
        assert_eq!(ticks_after(schedule, START).take(2).collect::<Vec<_>>(), [at(1), at(2)]);
    }
    assert_ticks("15 */2 * * * *", START, &["2027-01-04T00:00:15", "2027-01-04T00:02:15"]);
    assert_ticks("@every 7s", "1970-01-01T00:00:08Z", &["1970-01-01T00:00:14", "1970-01-01T00:00:21"]);
}

/// Reproduces go-co-op/gocron#911: a daily job was skipped in spring, and ran twice in autumn.
#[test]
fn a_local_time_is_one_tick_when_summer_time_begins_and_ends() {
    let spring = ["2026-03-08T07:00:00", "2026-03-09T06:30:00"];
    assert_ticks("CRON_TZ=America/New_York 30 2 * * *", "2026-03-08T06:58:00Z", &spring);
    assert_ticks(
        "CRON_TZ=America/New_York 0,30 2 * * *",
        "2026-03-08T06:58:00Z",
        &[spring[0], "2026-03-09T06:00:00"],
    );
    let autumn = ["2026-11-01T05:30:00", "2026-11-02T06:30:00"];
    assert_ticks("CRON_TZ=America/New_York 30 1 * * *", "2026-11-01T04:58:00Z", &autumn);
    // Start within the second occurrence of the hour from 1:00 to 2:00.
    assert_ticks("CRON_TZ=America/New_York 30 1 * * *", "2026-11-01T06:10:00Z", &autumn[1..]);
    assert_ticks(
        "CRON_TZ=America/New_York 0-30/30 1 * * *",
        "2026-11-01T05:30:00Z",
        &["2026-11-02T06:00:00"],
    );
    // Midnight does not occur.
    assert_ticks("CRON_TZ=America/Sao_Paulo @daily", "2018-11-03T12:00:00Z", &["2018-11-04T03:00:00"]);
}

/// Reproduces go-co-op/gocron#69: a daily job ran an hour early, and then ran again.
#[test]
fn a_day_of_25_hours_has_one_daily_tick() {
    let ticks = ["2020-10-24T22:01:00", "2020-10-25T23:01:00", "2020-10-26T23:01:00"];
    assert_ticks("CRON_TZ=Europe/Berlin 1 0 * * *", "2020-10-24T12:00:00Z", &ticks);
}

/// Reproduces mgefvert/Cronical#26: no job ran for an hour at a summer time change.
#[test]
fn wildcards_keep_their_pace_when_summer_time_begins_and_ends() {
    for night in ["2024-10-26T22:00:00Z", "2024-03-30T22:00:00Z"] {
        for (expression, period) in [
            ("* * * * *", 60),
            ("*/20 * * * *", 1200),
            ("0 * * * *", 3600),
            ("@hourly", 3600),
            ("0 0/1 * * *", 3600),
            ("0 ? * * *", 3600),
        ] {
            let found = ticks_after(&format!("CRON_TZ=Europe/Berlin {expression}"), night);
            let expected = (1..=6 * 3600 / period).map(|n| tick(night).plus(n * period));
            for (found, expected) in found.zip(expected) {
                assert_eq!(found, expected, "{expression}");
            }
        }
    }
}

#[test]
fn an_invalid_schedule_is_refused_with_a_remedy() {
    let long = format!("{}1 * * * *", "1,".repeat(300));
    for (schedule, remedy) in [
        ("", "five fields"),
        ("* * * *", "wrong number of fields (4): write five fields"),
        ("* * * * * * 2020", "five fields"),
        ("60 * * * *", "five fields"),
        ("0 24 * * *", "\"24\" for the hour (0 to 23): write"),
        ("0 0 0 1 1-13 *", "\"1-13\" for the month"),
        ("0 0 * * 8", "five fields"),
        ("*/0 * * * *", "five fields"),
        ("* /5 * * * *", "\"/5\" for the minute"),
        (", * * * * *", "\",\" for the second"),
        ("0 22-2 * * *", "22-23,0-2"),
        ("0 0 * * FRI-MON", "FRI-SAT,SUN-MON"),
        ("0 0 * * 7/2", "Sunday as 0"),
        ("TZ=Asia/Tokyo @every 24h", "remove the time zone"),
        ("@reboot", "not a supported shorthand: write five fields"),
        ("@every often", "@every 90s"),
        ("@every 0s", "whole number of seconds"),
        ("@every 1500ms", "whole number of seconds"),
        ("@every 9000years", "ten years"),
        ("@every 18446744073709551615s1000ms", "ten years"),
        ("0 0 30 2 *", "never fires"),
        ("0 0 31 apr,jun *", "never fires"),
        ("CRON_TZ=Berlin 0 3 * * *", "IANA name"),
        (&long, "the limit is 512"),
    ] {
        let error = schedule.parse::<Schedule>().expect_err(schedule);
        assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains(remedy), "{error}");
    }
}

#[test]
fn schedules_and_ticks_are_parsed_as_they_are_displayed() {
    for text in ["0 3 * * *", "CRON_TZ=Europe/Berlin @daily", "@every 1m 30s"] {
        assert_eq!(text.parse::<Schedule>().unwrap().to_string(), text);
    }
    assert_eq!(Schedule::cron(" 0  3 * * * ", "utc").unwrap().to_string(), "0 3 * * *");
    assert_eq!(at(0).to_string(), START);
    assert!("2027-01-04T00:00:00.5Z".parse::<Tick>().is_err());
}

/// Later versions must be able to resume from this checkpoint, and the largest state must fit the size limit.
#[test]
fn the_format_of_the_checkpoint_is_fixed() {
    let saved = concat!(
        r#"election-recipe=schedule/1 {"schedule":"@every 1m","last":{"tick":"2027-01-04T00:01:00Z","outcome":"interrupted","#,
        r#""attempts":4000000000,"stopped":4000000000,"fruitless":5},"last_success":"2027-01-04T00:00:00Z","#,
        r#""counts":{"finished":1,"failed":2,"interrupted":3,"skipped":4},"gaps":[{"first":"2027-01-03T00:00:00Z","#,
        r#""last":"2027-01-03T00:05:00Z","reason":"schedule_changed"}],"is_resident":false,"#,
        r#""handled":"2027-01-04T00:01:00Z","tolerance":10,"known_after":"2027-01-02T00:00:00Z","#,
        r#""in_doubt":"1970-01-01T00:00:00Z","change":{"to":4000000000,"at":"2027-01-04T00:09:00Z"}}"#,
        "\nrow\n7"
    );
    let checkpoint = election_core::Checkpoint::new(saved, election_core::FencingToken::new(1));
    let mut state = State::read(&checkpoint).unwrap().unwrap();
    assert_eq!((state.next_tick(), &state.cursor[..]), (Some(at(120)), &b"row\n7"[..]));
    let with_keys = saved.replace(r#""handled""#, r#""bare_keys":"2027-01-04T00:01:00Z","handled""#);
    assert_eq!(String::from_utf8(state.encode().unwrap()).unwrap(), with_keys);
    state.schedule = format!("CRON_TZ=America/Argentina/ComodRivadavia {}", "1".repeat(512));
    state.cursor = vec![0; MAX_CURSOR_BYTES].into();
    state.cursor_key = Some("2027-01-05T09:30:10.250913Z".into());
    for tick in (0..100).map(at) {
        state.add_gap(Gap::of(tick, Reason::ScheduleChanged));
        state.name_key_if_skipped(tick);
    }
    state.counts.by_outcome().into_iter().for_each(|(outcome, _)| state.counts.add(outcome, u64::MAX));
    state.tolerance = u64::MAX;
    state.cursor_may_be_stale = true;
    state.local_time = Some((at(0), i64::MIN));
    let (host, duration_ms) = ("h".repeat(128), Some(u64::MAX));
    state.last_run = Some(LastRun { host, started: at(0), duration_ms, exit_code: Some(255), manual: false });
    assert!(state.encode().unwrap().len() <= election_core::MAX_CHECKPOINT_BYTES);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_bisection_finds_what_a_walk_finds(
        expression in prop::sample::select(vec!["30 2 * * *", "*/20 * * * *", "0,30 1-3 * * *", "0 */2 * * *"]),
        night in prop::sample::select(vec!["2024-10-26T20:00:00Z", "2024-03-30T20:00:00Z"]),
        from in 0..30_000_u64,
        length in 0..100_000_u64,
        count in 1..5_u32,
    ) {
        let schedule = Schedule::cron(expression, "Europe/Berlin").unwrap();
        let from = tick(night).plus(from);
        let until = from.plus(length);
        let walked = ticks_after(&schedule.to_string(), night).take_while(|tick| *tick <= until);
        let walked: Vec<_> = walked.filter(|tick| *tick > from).collect();
        let expected = walked.get(walked.len().saturating_sub(count as usize)).copied();
        prop_assert_eq!(schedule.oldest_of_latest(count, from, until), expected);
    }
}
