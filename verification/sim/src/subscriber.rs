//! The `tracing` subscriber of a run: it passes the members' named log events to the checks.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::atomic::Ordering;

use serde::de::DeserializeOwned;
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use crate::host::ProcessContext;
use crate::net::id_of;
use crate::raft_checker::Position;

/// Installs the subscriber. With `verbose` it also prints the log lines that `RUST_LOG` selects.
pub(crate) fn install(verbose: bool) {
    // On another thread, so that it draws none of the run's random numbers and a verbose run equals a quiet one.
    let install = move || {
        let checks = Checks.with_filter(filter_fn(|metadata| {
            ["raft.", "paxos."].iter().any(|engine| metadata.name().starts_with(engine))
        }));
        // A quiet run has the layer too, with the filter `off`. With `None` as the layer, `tracing` could not disable
        // the unused call sites permanently.
        let filter = if verbose { EnvFilter::from_default_env() } else { EnvFilter::new("off") };
        // Without timestamps: the journal's lines around them have the simulated time.
        let log = tracing_subscriber::fmt::layer().without_time().with_filter(filter);
        tracing_subscriber::registry().with(checks).with(log).init();
    };
    std::thread::spawn(install).join().expect("no subscriber is installed yet");
}

struct Checks;

impl<S: Subscriber> Layer<S> for Checks {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        let process = ProcessContext::current();
        let (raft, paxos, member) = (&process.shared.raft, &process.shared.paxos, id_of(process.machine));
        match event.metadata().name() {
            "raft.entry_applied" => {
                let (entry, outcome) = (fields.bytes("entry"), fields.text("outcome"));
                raft.on_entry(member, &fields.position(), &entry, outcome, fields.parse("members"));
            }
            "raft.snapshot_installed" => raft.on_snapshot(member, &fields.position()),
            "raft.leadership_started" => raft.on_leadership(member, fields.parse("elected")),
            // A leadership transfer may ask for a vote at any time.
            "raft.vote_answered" if fields.parse("granted") && !fields.parse::<bool>("transfer") => {
                process.voted.store(true, Ordering::Relaxed);
                raft.on_vote();
                if process.votes_from.is_some_and(|from| process.time.own() < from) {
                    let message = format!("member {member} votes right after its restart");
                    process.shared.journal.violation(process.time.now(), message);
                }
            }
            "raft.vote_answered" => {}
            "raft.member_stopped" => drop(process.member_stopped.set(fields.text("error"))),
            "paxos.chosen" => {
                paxos.on_batch(member, fields.text("founding"), fields.parse("index"), &fields.text("batch"));
            }
            "paxos.state" => {
                paxos.on_state(
                    member,
                    fields.text("founding"),
                    fields.parse("index"),
                    &fields.bytes("state"),
                );
            }
            "paxos.founded" => {
                paxos.on_founded(&fields.text("founding"), &fields.parse::<Vec<_>>("founders"))
            }
            "paxos.seated" => paxos.on_seated(member, fields.text("founding")),
            "paxos.reincarnated" => paxos.on_reincarnated(member, fields.text("founding")),
            "paxos.leadership_started" => paxos.on_leadership(member),
            other => panic!("unknown event {other}"),
        }
    }
}

/// The fields of one event. Reading a missing field panics, so that a renamed field cannot disable a check.
#[derive(Default)]
struct Fields {
    text: BTreeMap<&'static str, String>,
    bytes: BTreeMap<&'static str, Vec<u8>>,
}

impl Fields {
    fn text(&mut self, name: &str) -> String {
        self.text.remove(name).unwrap_or_else(|| panic!("the event has no field {name}"))
    }

    fn bytes(&mut self, name: &str) -> Vec<u8> {
        self.bytes.remove(name).unwrap_or_else(|| panic!("the event has no field {name}"))
    }

    /// Reads a number, a boolean or a list of numbers, whose debug form is JSON.
    fn parse<T: DeserializeOwned>(&mut self, name: &str) -> T {
        serde_json::from_str(&self.text(name)).unwrap_or_else(|error| panic!("field {name}: {error}"))
    }

    fn position(&mut self) -> Position {
        let leader = (self.parse("term"), self.parse("leader"));
        Position { index: self.parse("index"), leader, state: self.bytes("state") }
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.text.insert(field.name(), format!("{value:?}"));
    }

    fn record_bytes(&mut self, field: &Field, value: &[u8]) {
        self.bytes.insert(field.name(), value.to_vec());
    }
}
