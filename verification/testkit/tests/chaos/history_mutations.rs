//! Corrupts a real, valid history in several ways. The checker must report each corruption as a violation of
//! the right law.

use std::collections::HashSet;

use history::checker::{self, Law, LeftoverRecord, Run, RunMetadata, Verdict};
use history::{Event, History, Op, Phase, View};

type Mutation = (&'static str, Law, fn(&mut History, &mut RunMetadata, &Marks));

/// The leaderships that the mutations are applied to.
pub(crate) struct Marks {
    /// The tokens of two consecutive leaderships of different processes. The first was resigned.
    old: u64,
    new: u64,
}

const ALL: [Mutation; 10] = [
    ("a check of the old leader during the new one's claim", Law::S1, |history, _, marks| {
        let theirs = last(history, |event| is_check(event, marks.new)).clone();
        let ours = last(history, |event| is_check(event, marks.old)).clone();
        add(
            history,
            Event {
                mono_ns: theirs.mono_ns,
                boot_ns: theirs.boot_ns,
                began_ns: theirs.began_ns,
                clock_ns: theirs.clock_ns,
                valid_until: theirs.valid_until,
                ..ours
            },
        );
    }),
    ("two tokens swapped", Law::S2, |history, _, marks| {
        for event in &mut history.events {
            match event.token {
                Some(token) if token == marks.old => event.token = Some(marks.new),
                Some(token) if token == marks.new => event.token = Some(marks.old),
                _ => {}
            }
        }
    }),
    ("a token won twice", Law::S2, |history, _, marks| {
        let (old, new) = (marks.old, marks.new);
        let win = history.events.iter_mut().find(|event| is_win(event, new));
        win.unwrap().token = Some(old);
    }),
    ("a row written by a stale leader", Law::S3, |_, metadata, _| {
        let rows = metadata.sink.as_mut().unwrap();
        let first = rows[0].token;
        let later = rows.iter_mut().rfind(|row| row.token > first).unwrap();
        later.token = first;
    }),
    ("a unit done twice", Law::S3, |_, metadata, _| {
        let rows = metadata.sink.as_mut().unwrap();
        let again = rows.last().unwrap().clone();
        rows.push(again);
    }),
    ("a check after the deadline", Law::S4, |history, _, marks| {
        let new = marks.new;
        let check = history.events.iter_mut().rfind(|event| is_check(event, new)).unwrap();
        check.valid_until = check.clock_ns;
    }),
    ("the last vacancy not seen", Law::S5, |history, _, _| {
        // One observation goes on to the end, and still shows the last leader.
        let shown = last(history, |event| matches!(event.view, Some(View::Elected { .. }))).clone();
        let is_later =
            |event: &Event| event.op == Op::Observe && event.id == shown.id && event.mono_ns > shown.mono_ns;
        let end = last(history, |event| is_later(event) && event.phase == Phase::Ok).clone();
        history.events.retain(|event| !is_later(event));
        add(history, Event { number: shown.number, ..end });
    }),
    ("an old leader at the beginning of an observation", Law::S6, |history, _, marks| {
        let wins = |token| move |event: &&Event| event.op == Op::Check && event.token == Some(token);
        let claimed = history.events.iter().find(wins(marks.new)).unwrap().mono_ns;
        // Built from its campaign, because all observers may have skipped this leader.
        let won = last(history, |event| is_win(event, marks.old));
        let value = format!("{}/{}/{}", won.id, won.incarnation, won.number.unwrap());
        let old = View::Elected { id: won.id.clone(), value, token: marks.old };
        // The observations that began after the new leader's claim. One of their items will show the old leader.
        let begun: HashSet<(String, Option<u64>)> = history
            .events
            .iter()
            .filter(|event| {
                (event.op, event.phase) == (Op::Observe, Phase::Invoke) && event.mono_ns > claimed
            })
            .map(|event| (event.id.clone(), event.number))
            .collect();
        let item = history
            .events
            .iter_mut()
            .find(|event| event.view.is_some() && begun.contains(&(event.id.clone(), event.number)));
        item.unwrap().view = Some(old);
    }),
    ("a record that is left", Law::L3, |_, metadata, marks| {
        metadata.records = Some(vec![LeftoverRecord { token: marks.old, value: "lead-0/1/1".into() }]);
    }),
    ("a check after the resign", Law::L4, |history, _, marks| {
        let resigned = last(history, |event| {
            (event.op, event.phase, event.token) == (Op::Resign, Phase::Info, Some(marks.old))
        })
        .clone();
        let check = last(history, |event| is_check(event, marks.old)).clone();
        add(
            history,
            Event {
                mono_ns: resigned.mono_ns + 2,
                boot_ns: resigned.boot_ns + 2,
                began_ns: Some(resigned.mono_ns + 1),
                clock_ns: Some(resigned.boot_ns + 1),
                ..check
            },
        );
    }),
];

/// Applies each mutation to a copy of the history, and fails if the checker misses it.
pub(crate) fn all_are_found(history: &History, metadata: &RunMetadata) {
    let marks = Marks::find(history, &metadata.election).expect("the run went on until there were two");
    for (name, law, mutate) in ALL {
        let (mut history, mut metadata) = (history.clone(), metadata.clone());
        mutate(&mut history, &mut metadata, &marks);
        history.events.sort_by_key(|event| (event.mono_ns, event.pid, event.seq));
        let report = checker::check(&history, &metadata);
        let found = report.violations.iter().find(|found| found.law == law);
        let found = found.unwrap_or_else(|| panic!("{name} was overlooked:\n{report}"));
        let picture = checker::render(&history, &metadata.election, found);
        if let Some(folder) = std::env::var_os("TESTKIT_PICTURES") {
            let file = format!("{law:?}-{}.svg", name.replace(' ', "-"));
            std::fs::write(std::path::Path::new(&folder).join(file), &picture).unwrap();
        }
        let picture = roxmltree::Document::parse(&picture).unwrap_or_else(|error| panic!("{name}: {error}"));
        let frame = picture.descendants().find(|node| node.attribute("class") == Some("violation"));
        assert!(frame.is_some(), "{name} is not in the picture");
    }
}

/// The same run must be rejected if its pause ended at once, before the leader's deadline.
pub(crate) fn a_short_pause_is_rejected(history: &History, metadata: &RunMetadata) {
    let mut history = history.clone();
    let is_pause = |event: &Event| event.fault.as_ref().is_some_and(|fault| fault.kind == "pause-leader");
    let last = history.events.iter().rposition(|event| is_pause(event) && event.phase == Phase::Info);
    history.events.remove(last.expect("a pause"));
    let report = checker::check(&history, metadata);
    assert_eq!(report.verdict(), Verdict::NotExercised, "{report}");
}

impl Marks {
    /// `None` if there are no two such leaderships (yet).
    pub(crate) fn find(history: &History, election: &str) -> Option<Self> {
        let run = Run::of(history, election);
        let pair = run.claims.windows(2).find(|pair| {
            let resigned = history.events.iter().any(|event| {
                (event.op, event.phase, event.token) == (Op::Resign, Phase::Ok, Some(pair[0].token))
            });
            resigned && pair[0].process != pair[1].process && pair[1].checks > 3
        });
        pair.map(|pair| Self { old: pair[0].token, new: pair[1].token })
    }
}

fn is_win(event: &Event, token: u64) -> bool {
    (event.op, event.phase, event.token) == (Op::Campaign, Phase::Ok, Some(token))
}

fn is_check(event: &Event, token: u64) -> bool {
    (event.op, event.phase, event.token) == (Op::Check, Phase::Ok, Some(token))
}

fn last(history: &History, wanted: impl Fn(&Event) -> bool) -> &Event {
    history.events.iter().rfind(|event| wanted(event)).expect("such an event")
}

fn add(history: &mut History, event: Event) {
    history.events.push(event);
}
