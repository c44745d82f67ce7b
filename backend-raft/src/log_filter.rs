//! Keeps openraft's info and warn events out of the application's log.
//!
//! openraft logs every failed replication attempt and every step of an election: about 90 lines a second while a member
//! is down. It has no setting for this, and retrying less often would delay recovery. This crate logs the same conditions
//! at a limited rate. openraft's errors are never dropped.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::LazyLock;

use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{Interest, NoSubscriber};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber, dispatcher};

/// Runs `future` without openraft's info and warn events, unless `openraft::verbose` is enabled at level debug.
///
/// Call this only on a member's runtime, where the default `tracing` subscriber is the global subscriber.
pub(crate) async fn quietly<F: Future>(future: F) -> F::Output {
    // Created once, because each new `Dispatch` makes `tracing` re-evaluate all call sites.
    static FILTER: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(Filter(Dispatch::default())));
    let mut future = pin!(future);
    let filtered = poll_fn(|context| {
        // If no subscriber is installed, `tracing` may be forwarding events to the `log` crate. Installing
        // our filter, however briefly, would disable that forwarding for the whole process, so skip the
        // filter.
        //
        // Test the level with a span and not with `enabled!`, which leaves state in per-layer filters that
        // can hide the next event.
        let applies = !dispatcher::get_default(Dispatch::is::<NoSubscriber>)
            && tracing::debug_span!(target: "openraft::verbose", "poll").is_disabled();
        let _guard = applies.then(|| dispatcher::set_default(&FILTER));
        future.as_mut().poll(context)
    });
    filtered.await
}

fn is_noise(meta: &Metadata<'_>) -> bool {
    meta.target().starts_with("openraft") && [Level::INFO, Level::WARN].contains(meta.level())
}

/// A subscriber that drops openraft's info and warn events, and forwards all other events to the
/// application's subscriber. Forwarding is needed because our state machine and network code also log from
/// openraft's tasks.
struct Filter(Dispatch);

impl Subscriber for Filter {
    fn register_callsite(&self, meta: &'static Metadata<'static>) -> Interest {
        if is_noise(meta) { Interest::never() } else { self.0.register_callsite(meta) }
    }

    fn enabled(&self, meta: &Metadata<'_>) -> bool {
        !is_noise(meta) && self.0.enabled(meta)
    }

    /// Returns `OFF`. `tracing` uses the most verbose level hint of all subscribers, so the hint of the
    /// application's subscriber stays in effect.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn event(&self, event: &Event<'_>) {
        self.0.event(event);
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        self.0.new_span(span)
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        self.0.record(span, values);
    }

    fn record_follows_from(&self, span: &Id, follows: &Id) {
        self.0.record_follows_from(span, follows);
    }

    fn enter(&self, span: &Id) {
        self.0.enter(span);
    }

    fn exit(&self, span: &Id) {
        self.0.exit(span);
    }

    fn clone_span(&self, span: &Id) -> Id {
        self.0.clone_span(span)
    }

    fn try_close(&self, span: Id) -> bool {
        self.0.try_close(span)
    }
}
