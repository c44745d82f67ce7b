//! The model checker runs for Paxos. Every run has all of the protocol's mechanisms, and the run's bounds
//! decide which mechanism is explored in depth.

use super::{Bounds, GAIN, ONE_HISTORY, Paxos, S1, S2, Variant};
use crate::check::{breaks, holds};

const SEATS: Bounds =
    Bounds { proposers: &[0, 0], batches: [3, 0, 0], ttl: GAIN, seats: true, restarts: true };
const THREE_BALLOTS: Bounds = Bounds { proposers: &[0, 0, 0], batches: [2, 0, 0], ..SEATS };
const LEASES: Bounds = Bounds { batches: [2, 0, 0], ttl: 3, ..SEATS };
const TWO_TAKEOVERS: Bounds = Bounds { ttl: 2, seats: false, restarts: false, ..THREE_BALLOTS };
const SILENCE: Bounds = Bounds { proposers: &[0, 1], batches: [0, 1, 0], ttl: 3, ..SEATS };
/// Both the old and the new group seat members.
const FOUNDING: Bounds = Bounds { batches: [1, 2, 0], ttl: 2, ..SILENCE };
const TAKEOVER_AND_FOUNDING: Bounds = Bounds { proposers: &[0, 0, 1], batches: [1, 1, 0], ..FOUNDING };
const RIVALS: Bounds = Bounds { proposers: &[0, 1, 2], batches: [0, 1, 1], ..FOUNDING };
const TOKENS: Bounds = Bounds { restarts: false, ..FOUNDING };

#[test]
fn a_group_has_one_history() {
    holds("paxos, two ballots, three batches", Paxos(Variant::Correct, SEATS), 100_000);
    holds("paxos, three ballots, two batches", Paxos(Variant::Correct, THREE_BALLOTS), 1_000_000);
}

#[test]
fn leases_survive_takeovers_and_restarts() {
    holds("paxos, leases and seats", Paxos(Variant::Correct, LEASES), 300_000);
    holds("paxos, leases and two takeovers", Paxos(Variant::Correct, TWO_TAKEOVERS), 100_000);
}

#[test]
fn a_founding_waits_for_the_old_groups_leases() {
    holds("paxos, silence", Paxos(Variant::Correct, SILENCE), 5_000);
    holds("paxos, a founding and seats", Paxos(Variant::Correct, FOUNDING), 500_000);
    holds("paxos, a founding and a takeover", Paxos(Variant::Correct, TAKEOVER_AND_FOUNDING), 1_000_000);
    holds("paxos, tokens across a founding", Paxos(Variant::Correct, TOKENS), 200_000);
}

#[test]
fn rival_founders_never_both_grant() {
    holds("paxos, rival founders", Paxos(Variant::Correct, RIVALS), 1_000_000);
}

#[test]
fn naive_variants_are_caught() {
    use Variant::*;
    let short_leases = Bounds { ttl: 2, ..LEASES };
    for (variant, bounds, property) in [
        (OldSeatAnsweredFor, SEATS, ONE_HISTORY),
        (IncarnationReused, SEATS, ONE_HISTORY),
        (AcceptedWithoutIndex, SEATS, ONE_HISTORY),
        (HeartbeatBelowPromise, short_leases, S1),
        (DeadlinesTransferred, short_leases, S1),
        (ServesBeforeFirstBatch, short_leases, S1),
        (ServesAfterUnfinishedBatch, TWO_TAKEOVERS, S1),
        (DriftIgnored, short_leases, S1),
        (FoundsAtOnce, SILENCE, S1),
        (SilentSinceStart, SILENCE, S1),
        (LongestTtlIsASetting, SILENCE, S1),
        (StaysAfterOffer, SILENCE, S1),
        (StartsAboveApplied, TOKENS, S2),
    ] {
        breaks(&format!("paxos, {variant:?}"), Paxos(variant, bounds), property);
    }
}
