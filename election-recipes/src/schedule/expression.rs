//! [`Schedule`]: a cron expression in a time zone, or a period.

use std::fmt;
use std::iter::successors;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use croner::parser::{CronParser, FixedTimeRule, Year};
use croner::{Cron, JobType};
use election_core::recipe::{ErrorExt, duration};
use election_core::{Error, Result};
use jiff::tz::{TimeZone, TimeZoneDatabase};

use super::clock::WallClock;
use super::tick::Tick;

/// This limit ensures that the schedule, the rest of the state and the longest cursor fit into a checkpoint.
const MAX_EXPRESSION_BYTES: usize = 512;

const SYNTAX: &str = "write five fields (minute, hour, day of month, month, day of week) as in \"0 3 * * MON-FRI\", \
                      \"@daily\", or \"@every 90s\"";

const RANGES: &str = "each range must be ascending and within its field's limits: write \"22-23,0-2\" instead of \"22-2\", and \
                      \"FRI-SAT,SUN-MON\" instead of \"FRI-MON\"; in a range with a step, write Sunday as 0";

/// The times at which a job runs: either a cron expression in a time zone, or a fixed period.
///
/// | parsed from, and displayed as | ticks |
/// | --- | --- |
/// | `0 3 * * MON-FRI` | at 3:00 UTC on weekdays |
/// | `CRON_TZ=Europe/Berlin 0 3 * * *` | at 3:00 in Berlin; `TZ=` is also accepted |
/// | `*/10 * * * * *` | every ten seconds: an optional leading field specifies the seconds |
/// | `@hourly`, `@daily`, `@weekly`, `@monthly`, `@yearly` | at the start of each hour, day, week, month or year |
/// | `@every 90s` | at each multiple of 90 s since the Unix epoch |
///
/// Expressions follow Vixie cron, the usual cron on Linux. Sunday is 0 or 7. If neither the day of the month nor the
/// day of the week begins with `*`, a day matches when *either* field matches.
///
/// # Other dialects
/// Two extensions of Kubernetes CronJobs are accepted: `?` means `*`, and `5/15` means every 15th value, starting at 5.
///
/// The two dialects disagree about a day field such as `*/2`. In Vixie cron, `0 0 */2 * MON` fires on Mondays with an
/// odd date; in Kubernetes, on all odd dates and all Mondays. Vixie cron's rule applies, unless the expression uses one
/// of the two extensions. To get all odd dates and all Mondays in either dialect, write `0 0 1-31/2 * MON`.
///
/// Quartz and AWS number the days of the week differently, with Sunday as 1. An expression in their style
/// (six fields, with a `?`) must therefore specify the days of the week by name, as in `0 0 12 ? * MON-FRI`,
/// `FRI#3` (the third Friday) or `FRIL` (the last Friday). A year field is rejected.
///
/// # Summer time
/// When the clocks go back, a local time that occurs twice fires only the first time. When they go forward, a local
/// time that is skipped fires right after the change. As in Vixie cron, neither rule applies if the minute or the hour
/// begins with `*` (or `?`, or `0/`): `*/5 * * * *` fires every five minutes throughout.
#[derive(Clone)]
pub struct Schedule {
    text: String,
    rule: Rule,
    /// Whether the schedule is in UTC only because it names no time zone.
    lacks_zone: bool,
}

#[derive(Clone)]
enum Rule {
    Cron(Arc<Cron>, TimeZone),
    Period { seconds: u64 },
}

impl Schedule {
    /// Creates a schedule from a cron expression, and the IANA name of a time zone, such as `Europe/Berlin` or `UTC`.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig) if either is invalid, or the expression never fires.
    pub fn cron(expression: &str, time_zone: &str) -> Result<Self> {
        if expression.trim_start().starts_with("@every") {
            return Err(Error::invalid_config(format!(
                "the schedule {expression:?} is a fixed period, which cannot have a time zone: remove the time zone, or \
                 use a cron expression"
            )));
        }
        let zone = TimeZone::get(time_zone).map_err(|_| {
            Error::invalid_config(format!(
                "the time zone {time_zone:?} is unknown: use an IANA name, such as Europe/Berlin or UTC"
            ))
        })?;
        let fields: Vec<&str> = expression.split_whitespace().collect();
        let expression = fields.join(" ");
        if expression.len() > MAX_EXPRESSION_BYTES {
            return Err(Error::invalid_config(format!(
                "the schedule has {} bytes, the limit is {MAX_EXPRESSION_BYTES}: use ranges and steps instead of lists",
                expression.len()
            )));
        }
        if let Some(reason) = other_dialect(&fields) {
            return Err(Error::invalid_config(format!("the schedule {expression:?} {reason}")));
        }
        let cron = parse(&fields).map_err(|error| {
            let reason = invalid_field(&fields).unwrap_or_else(|| match fields[..] {
                [name] if name.starts_with('@') => "is not a supported shorthand".to_owned(),
                _ if matches!(fields.len(), 5 | 6) => format!("is invalid ({error})"),
                _ => format!("has the wrong number of fields ({})", fields.len()),
            });
            let remedy = if error.to_string().contains("Range") { RANGES } else { SYNTAX };
            Error::invalid_config(format!("the schedule {expression:?} {reason}: {remedy}"))
        })?;
        let text = match zone.iana_name().unwrap_or(time_zone) {
            "UTC" => expression,
            name => format!("CRON_TZ={name} {expression}"),
        };
        let schedule = Self { text, rule: Rule::Cron(Arc::new(cron), zone), lacks_zone: false };
        // An expression has no year field, so if it has fired once since 1970, it will fire again.
        match schedule.after(Tick::EPOCH) {
            Some(_) => Ok(schedule),
            None => Err(Error::invalid_config(format!(
                "the schedule \"{schedule}\" never fires: specify a day that exists in the selected months"
            ))),
        }
    }

    /// Creates a schedule whose ticks are the multiples of `period` since the Unix epoch. All processes
    /// therefore compute the same ticks, regardless of when they start.
    ///
    /// # Errors
    /// [`InvalidConfig`](election_core::ErrorKind::InvalidConfig) unless `period` is whole seconds, from one second to ten years.
    pub fn every(period: Duration) -> Result<Self> {
        const MAX_SECONDS: u64 = 10 * 366 * 24 * 60 * 60;
        let shown = humantime::format_duration(period);
        if period.subsec_nanos() != 0 || !(1..=MAX_SECONDS).contains(&period.as_secs()) {
            return Err(Error::invalid_config(format!(
                "the period is {shown}: choose a whole number of seconds, from one second to ten years"
            )));
        }
        Ok(Self {
            text: format!("@every {shown}"),
            rule: Rule::Period { seconds: period.as_secs() },
            lacks_zone: false,
        })
    }

    /// Returns the first tick after `time`, or `None` at the end of the supported dates, thousands of years from now.
    #[must_use]
    pub fn next_after(&self, time: SystemTime) -> Option<Tick> {
        self.after(Tick::floor(time))
    }

    /// Formats `tick` in the schedule's time zone, as in `2027-01-05T03:00:00+01:00`. The result parses as the same [`Tick`].
    #[must_use]
    pub fn in_zone(&self, tick: Tick) -> String {
        match &self.rule {
            Rule::Cron(_, zone) if self.text != self.expression() => {
                tick.timestamp().display_with_offset(zone.to_offset(tick.timestamp())).to_string()
            }
            _ => tick.to_string(),
        }
    }

    /// Returns whether the schedule names no time zone, and would have other ticks in the host's zone than in UTC.
    ///
    /// The host's `cron` would then start a program at times that are not ticks of this schedule, so
    /// [`run_once`](super::Job::run_once) refuses it.
    #[must_use]
    pub fn needs_time_zone(&self) -> bool {
        // 500 such steps cover a year, and drift through the hours and minutes.
        const STEP: u64 = (17 * 60 + 41) * 60;
        let Some(local) = self.read_in(TimeZone::system) else { return false };
        let now = Tick::floor(WallClock::system().now());
        (0..500).map(|step| now.plus(step * STEP)).any(|time| self.after(time) != local.after(time))
    }

    /// Returns whether the schedule names no time zone, and a scheduler in some zone would have started a program twice
    /// from `tick` until `now`. Both starts would have been taken for that one tick.
    pub(super) fn may_have_been_due_twice(&self, tick: Tick, now: Tick) -> bool {
        // A punctual start need not load every zone.
        if now.seconds_since(tick) < 60 {
            return false;
        }
        let zones = TimeZoneDatabase::bundled();
        let mut readings = zones
            .available()
            .map_while(|name| self.read_in(|| zones.get(name.as_str()).unwrap_or(TimeZone::UTC)));
        readings.any(|reading| reading.ticks(tick.minus(1), now).nth(1).is_some())
    }

    /// Returns what the schedule means to a scheduler in `zone`, or `None` if that does not depend on the scheduler.
    fn read_in(&self, zone: impl FnOnce() -> TimeZone) -> Option<Self> {
        let (Rule::Cron(cron, _), true) = (&self.rule, self.lacks_zone) else { return None };
        Some(Self { rule: Rule::Cron(cron.clone(), zone()), ..self.clone() })
    }

    pub(super) fn after(&self, time: Tick) -> Option<Tick> {
        let next = match &self.rule {
            Rule::Period { seconds } => time.plus(seconds - time.seconds_since(Tick::EPOCH) % seconds),
            Rule::Cron(cron, zone) => {
                let next = next_match(cron, zone.clone(), time)?;
                match_in_gap(cron, zone, time, next).unwrap_or(next)
            }
        };
        (next > time).then_some(next)
    }

    /// Returns the ticks after `from`, up to and including `until`.
    pub(super) fn ticks(&self, from: Tick, until: Tick) -> impl Iterator<Item = Tick> {
        successors(self.after(from), |tick| self.after(*tick)).take_while(move |tick| *tick <= until)
    }

    /// Returns the last tick after `from`, up to and including `until`.
    pub(super) fn latest(&self, from: Tick, until: Tick) -> Option<Tick> {
        self.oldest_of_latest(1, from, until)
    }

    /// Returns whether the schedule fires at `tick`.
    pub(super) fn names(&self, tick: Tick) -> bool {
        self.after(tick.minus(1)) == Some(tick)
    }

    pub(super) fn has_fixed_times(&self) -> bool {
        matches!(&self.rule, Rule::Cron(cron, _) if cron.determine_job_type() == JobType::FixedTime)
    }

    /// Returns the schedule's text without the time zone.
    pub(super) fn expression(&self) -> &str {
        self.text
            .strip_prefix("CRON_TZ=")
            .and_then(|rest| rest.split_once(' '))
            .map_or(&self.text, |(_, rest)| rest)
    }

    /// Returns the local time at `tick` in the schedule's time zone, in seconds since local 1970-01-01 00:00,
    /// according to this host's time zone rules. Returns `None` for a fixed period.
    pub(super) fn local_time(&self, tick: Tick) -> Option<i64> {
        let Rule::Cron(_, zone) = &self.rule else { return None };
        Some(tick.unix_seconds() + i64::from(zone.to_offset(tick.timestamp()).seconds()))
    }

    /// Returns the last tick after `from` that would repeat a time of day that has already run. `done` is the
    /// latest [local time](Self::local_time) that has run.
    ///
    /// Such a tick exists only if `done` was computed in another time zone, or with different zone rules.
    pub(super) fn last_repetition(&self, from: Tick, done: i64) -> Option<Tick> {
        /// An upper bound on the difference between any two UTC offsets.
        const TWO_DAYS: u64 = 2 * 24 * 60 * 60;
        let is_fixed = self.has_fixed_times();
        let repeats = |tick: &Tick| is_fixed && self.local_time(*tick) <= Some(done);
        self.ticks(from, from.plus(TWO_DAYS)).take_while(repeats).last()
    }

    /// Returns a checksum that identifies the schedule where there is no room to store its full text.
    pub(super) fn checksum(&self) -> u32 {
        crc32fast::hash(self.text.as_bytes())
    }

    /// Of the latest `count` ticks after `from` and up to `until`, returns the oldest.
    ///
    /// This uses a binary search, because iterating over years of missed ticks would take too long.
    pub(super) fn oldest_of_latest(&self, count: u32, mut from: Tick, until: Tick) -> Option<Tick> {
        let ticks = |from| self.ticks(from, until);
        let too_many =
            |from| until.seconds_since(from) > count.into() && ticks(from).nth(count as usize).is_some();
        if too_many(from) {
            let mut late_enough = until;
            while late_enough.seconds_since(from) > 1 {
                let middle = from.plus(late_enough.seconds_since(from) / 2);
                if too_many(middle) { from = middle } else { late_enough = middle }
            }
            from = late_enough;
        }
        ticks(from).next()
    }
}

fn next_match(cron: &Cron, zone: TimeZone, time: Tick) -> Option<Tick> {
    let local = time.timestamp().to_zoned_datetime(zone);
    Some(Tick::clamped(cron.find_next_occurrence(&local, false).ok()?.timestamp().as_second()))
}

/// Finds the first forward clock change between `from` and `until` that skips a fixed time of the schedule,
/// and returns the time of that change.
///
/// croner's own search misses such a tick if the skipped interval ends on a day that does not match. For
/// example, Greenland skips Saturday 23:00 to 24:00.
fn match_in_gap(cron: &Cron, zone: &TimeZone, from: Tick, until: Tick) -> Option<Tick> {
    if cron.determine_job_type() != JobType::FixedTime {
        return None;
    }
    let mut changes =
        zone.following(from.timestamp()).take_while(|change| change.timestamp() < until.timestamp());
    changes.find_map(|change| {
        let end = Tick::clamped(change.timestamp().as_second());
        let old = zone.to_offset(end.minus(1).timestamp());
        let gap = u64::try_from(change.offset().seconds() - old.seconds()).ok()?;
        (next_match(cron, TimeZone::fixed(old), end.minus(1))? < end.plus(gap)).then_some(end)
    })
}

/// Detects an unsupported expression in the style of Quartz or AWS, and returns the problem and its remedy.
/// Both dialects are recognised by the `?` that they require in one of the day fields.
fn other_dialect(fields: &[&str]) -> Option<String> {
    let (weekday, year) = match *fields {
        [_, _, "?", _, weekday, year] | [_, _, _, _, weekday @ "?", year] => (weekday, Some(year)),
        [_, _, _, "?", _, weekday, year] | [_, _, _, _, _, weekday @ "?", year] => (weekday, Some(year)),
        [_, _, _, "?", _, weekday] => (weekday, None),
        // Five fields with `#` or `L` cannot be a Kubernetes expression, because Kubernetes supports neither.
        [_, _, "?", _, weekday] if weekday.contains(['#', 'L', 'l']) => (weekday, None),
        _ => return None,
    };
    let names = quartz_names(weekday).filter(|names| names != weekday);
    match (year, names) {
        (Some(year), None) => {
            Some(format!("ends with {year:?}, the year field of Quartz and AWS: remove it"))
        }
        (Some(year), Some(names)) => Some(format!(
            "ends with {year:?}, the year field of Quartz and AWS: remove it, and write {names:?} instead of {weekday:?} \
             as the day of the week"
        )),
        (None, Some(names)) => Some(format!(
            "is ambiguous at {weekday:?}, the day of the week: write {names:?} if 1 is Sunday, as in Quartz and AWS, or \
             replace \"?\" with \"*\" if 1 is Monday"
        )),
        (None, None) => None,
    }
}

/// Replaces Quartz's weekday numbers (1 is Sunday) with names. Returns `None` if a number is out of range.
fn quartz_names(weekday: &str) -> Option<String> {
    const NAMES: [&str; 7] = ["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];
    let mut names = String::new();
    for part in weekday.split_inclusive([',', '-']) {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        if rest != part {
            let number: usize = part.strip_suffix(rest)?.parse().ok()?;
            names += NAMES.get(number.checked_sub(1)?)?;
        }
        names += rest;
    }
    Some(names)
}

/// Returns the start and the step of a range without an end, such as `5/15`.
fn open_range(item: &str) -> Option<(&str, &str)> {
    item.split_once('/').filter(|(start, _)| !start.is_empty() && !start.contains(['*', '-']))
}

/// Rewrites the Kubernetes extensions in `field` as standard cron syntax. `last` is the field's maximum.
///
/// croner's `sloppy_ranges` option is not suitable: it would add Sunday to `MON/2`, and would accept the typo
/// `* /5 * * * *` as six fields.
fn plain_field(field: &str, last: u8) -> String {
    let field = field.replace('?', "*");
    let items = field.split(',').filter(|item| !item.is_empty()).map(|item| match open_range(item) {
        // In the time fields, treat `0/n` as the wildcard `*/n`, so that it keeps its interval through a
        // summer time change.
        Some(("0", step)) if matches!(last, 23 | 59) => format!("*/{step}"),
        Some((start, step)) => format!("{start}-{last}/{step}"),
        // croner would read `0-SUN` as `0-7`, which is every day.
        None if item.to_ascii_uppercase().starts_with("0-SUN") => item.replacen('0', "SUN", 1),
        None => item.to_owned(),
    });
    // Keep a field that consists only of commas, so that the parser rejects it.
    items.reduce(|list, item| format!("{list},{item}")).unwrap_or(field)
}

/// Parses the fields of a cron expression.
///
/// In Vixie cron, two rules depend on whether a field *begins* with `*`, as `*/2` does: how the two day
/// fields are combined, and how summer time is handled. To combine the day fields, Kubernetes instead looks
/// for a `*` without a step anywhere in a day field.
fn parse(fields: &[&str]) -> Result<Cron, croner::CronError> {
    let is_kubernetes = fields
        .iter()
        .flat_map(|field| field.split(','))
        .any(|item| item.contains('?') || open_range(item).is_some());
    let any_day = |field: &str| {
        if is_kubernetes {
            field.split(',').any(|item| matches!(item, "*" | "*/1"))
        } else {
            field.starts_with('*')
        }
    };
    let mut fields: Vec<_> = fields.iter().map(ToString::to_string).collect();
    for (field, last) in fields.iter_mut().rev().zip([6, 12, 31, 23, 59, 59]) {
        *field = plain_field(field, last);
    }
    let (is_wildcard_time, is_wildcard_day) = match &fields[..] {
        [.., minute, hour, day, _month, weekday] => {
            (minute.starts_with('*') || hour.starts_with('*'), any_day(day) || any_day(weekday))
        }
        _ => (fields.iter().any(|name| name.eq_ignore_ascii_case("@hourly")), true),
    };
    let rule = if is_wildcard_time { FixedTimeRule::NoWildcard } else { FixedTimeRule::All };
    let parser =
        CronParser::builder().year(Year::Disallowed).dom_and_dow(is_wildcard_day).fixed_time_rule(rule);
    parser.build().parse(&fields.join(" "))
}

/// Describes the first field that is invalid by itself, because croner's errors do not identify the field.
fn invalid_field(fields: &[&str]) -> Option<String> {
    const NAMES: [&str; 6] = [
        "second (0 to 59)",
        "minute (0 to 59)",
        "hour (0 to 23)",
        "day of the month (1 to 31)",
        "month (1 to 12)",
        "day of the week (0 to 7)",
    ];
    let first = NAMES.len().checked_sub(fields.len()).filter(|first| *first <= 1)?;
    fields.iter().zip(first..).find_map(|(field, place)| {
        let mut alone = ["*"; 6];
        alone[place] = field;
        parse(&alone).is_err().then(|| format!("has the invalid value {field:?} for the {}", NAMES[place]))
    })
}

impl FromStr for Schedule {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let text = text.trim();
        if let Some(period) = text.strip_prefix("@every") {
            return Self::every(duration("the period", period.trim()).map_err(|_| {
                Error::invalid_config(format!(
                    "the schedule {text:?} is invalid: specify a number with a unit, as in \"@every 90s\", of at most \
                     ten years"
                ))
            })?);
        }
        let zoned = text.strip_prefix("CRON_TZ=").or_else(|| text.strip_prefix("TZ="));
        match zoned.and_then(|rest| rest.split_once(char::is_whitespace)) {
            Some((time_zone, expression)) => Self::cron(expression, time_zone),
            None => Ok(Self { lacks_zone: true, ..Self::cron(text, "UTC")? }),
        }
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

impl fmt::Debug for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Schedule").field(&self.text).finish()
    }
}

/// Two schedules are equal if they are displayed as the same text.
impl PartialEq for Schedule {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Schedule {}
