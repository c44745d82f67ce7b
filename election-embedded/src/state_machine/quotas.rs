//! [`Quotas`]: limits on sessions, candidacies and checkpoints, for the cluster and for each client.
//!
//! All members apply the same entries and therefore compute the same usage, so they all refuse the same
//! commands.

use std::collections::HashMap;

use super::command::Refusal;

/// The limits of sessions, as (per cluster, per client).
const SESSIONS: (usize, usize) = (100_000, 4_096);
/// The limits of candidacies (records), as (per cluster, per client).
const RECORDS: (usize, usize) = (200_000, 100_000);
/// The limits of the records' total size in bytes, as (per cluster, per client).
const BYTES: (usize, usize) = (256 * 1024 * 1024, 128 * 1024 * 1024);
/// The overhead of a record, beyond the candidate's id and value.
const RECORD_BYTES: usize = 128;
/// The limits of tombstones, as (per cluster, per client). A tombstone remembers a withdrawn candidacy, so
/// that a late duplicate of its campaign is refused. A well-behaved client has few tombstones, because it
/// keeps reporting which campaigns can no longer arrive (its session's `floor`).
const TOMBSTONES: (usize, usize) = (1_000_000, 100_000);
/// The limits of checkpoints, as (per cluster, per client). At the maximum size, a cluster's checkpoints take
/// 128 MiB.
pub(super) const CHECKPOINTS: (usize, usize) = (32_768, 16_384);

/// Identifies a client by a hash of its certificate name or address. The hash forms the high bits of the nonce
/// of each session that the client opens.
pub(super) type Client = u64;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Usage {
    sessions: usize,
    records: usize,
    bytes: usize,
    tombstones: usize,
    checkpoints: usize,
}

/// The current usage of the whole cluster and of each client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Quotas {
    all: Usage,
    by_client: HashMap<Client, Usage>,
}

/// Returns the number of bytes that a record counts against the quotas.
pub(super) fn record_bytes(id: &str, value: &[u8]) -> usize {
    RECORD_BYTES + id.len() + value.len()
}

impl Quotas {
    fn of(&self, client: Client) -> Usage {
        self.by_client.get(&client).copied().unwrap_or_default()
    }

    pub(super) fn records(&self) -> usize {
        self.all.records
    }

    pub(super) fn check_session(&self, client: Client) -> Result<(), Refusal> {
        if self.all.sessions >= SESSIONS.0 {
            return Err(Refusal::Sessions);
        }
        if self.of(client).sessions >= SESSIONS.1 {
            return Err(Refusal::ClientSessions);
        }
        Ok(())
    }

    pub(super) fn check_record(&self, client: Client, id: &str, value: &[u8]) -> Result<(), Refusal> {
        let own = self.of(client);
        let more = record_bytes(id, value);
        if self.all.records >= RECORDS.0 {
            return Err(Refusal::Records);
        }
        if own.records >= RECORDS.1 {
            return Err(Refusal::ClientRecords);
        }
        if self.all.bytes + more > BYTES.0 {
            return Err(Refusal::Bytes);
        }
        if own.bytes + more > BYTES.1 {
            return Err(Refusal::ClientBytes);
        }
        Ok(())
    }

    pub(super) fn check_checkpoint(&self, client: Client) -> Result<(), Refusal> {
        if self.all.checkpoints >= CHECKPOINTS.0 {
            return Err(Refusal::Checkpoints);
        }
        if self.of(client).checkpoints >= CHECKPOINTS.1 {
            return Err(Refusal::ClientCheckpoints);
        }
        Ok(())
    }

    pub(super) fn add_checkpoint(&mut self, client: Client) {
        self.change(client, |usage| usage.checkpoints += 1);
    }

    pub(super) fn drop_checkpoint(&mut self, client: Client) {
        self.change(client, |usage| usage.checkpoints = usage.checkpoints.saturating_sub(1));
    }

    pub(super) fn has_room_for_tombstone(&self, client: Client) -> bool {
        self.all.tombstones < TOMBSTONES.0 && self.of(client).tombstones < TOMBSTONES.1
    }

    pub(super) fn add_tombstones(&mut self, client: Client, count: usize) {
        self.change(client, |usage| usage.tombstones += count);
    }

    pub(super) fn drop_tombstones(&mut self, client: Client, count: usize) {
        self.change(client, |usage| usage.tombstones = usage.tombstones.saturating_sub(count));
    }

    pub(super) fn add_session(&mut self, client: Client) {
        self.change(client, |usage| usage.sessions += 1);
    }

    pub(super) fn drop_session(&mut self, client: Client) {
        self.change(client, |usage| usage.sessions = usage.sessions.saturating_sub(1));
    }

    pub(super) fn add_record(&mut self, client: Client, id: &str, value: &[u8]) {
        let more = record_bytes(id, value);
        self.change(client, |usage| {
            usage.records += 1;
            usage.bytes += more;
        });
    }

    pub(super) fn drop_record(&mut self, client: Client, id: &str, value: &[u8]) {
        let less = record_bytes(id, value);
        self.change(client, |usage| {
            usage.records = usage.records.saturating_sub(1);
            usage.bytes = usage.bytes.saturating_sub(less);
        });
    }

    fn change(&mut self, client: Client, change: impl Fn(&mut Usage)) {
        change(&mut self.all);
        let own = self.by_client.entry(client).or_default();
        change(own);
        if *own == Usage::default() {
            self.by_client.remove(&client);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    static LARGE: [u8; 64 * 1024] = [0; 64 * 1024];

    /// Adds records until one is refused. Returns how many were added, and the refusal.
    fn fill(quotas: &mut Quotas, client: Client, value: &[u8]) -> (usize, Refusal) {
        for count in 0.. {
            match quotas.check_record(client, "c", value) {
                Ok(()) => quotas.add_record(client, "c", value),
                Err(refusal) => return (count, refusal),
            }
        }
        unreachable!()
    }

    #[test]
    fn one_client_leaves_room_for_the_others() {
        let mut quotas = Quotas::default();
        (0..SESSIONS.1).for_each(|_| quotas.add_session(1));
        assert_eq!(quotas.check_session(1), Err(Refusal::ClientSessions));
        assert_eq!(quotas.check_session(2), Ok(()));
        quotas.drop_session(1);
        assert_eq!(quotas.check_session(1), Ok(()));
        assert_eq!(fill(&mut quotas, 1, &LARGE).1, Refusal::ClientBytes);
        assert_eq!(fill(&mut quotas, 2, &[]), (RECORDS.1, Refusal::ClientRecords));
        assert_eq!(quotas.check_record(3, "c", &[]), Ok(()));
    }

    #[test]
    fn cluster_limits_apply_and_released_usage_leaves_no_state() {
        let mut quotas = Quotas::default();
        for client in 0.. {
            while quotas.check_session(client).is_ok() {
                quotas.add_session(client);
            }
            if quotas.check_session(client) == Err(Refusal::Sessions) {
                break;
            }
        }
        assert_eq!(quotas.all.sessions, SESSIONS.0);
        assert_eq!(fill(&mut quotas, 1, &[]), (RECORDS.1, Refusal::ClientRecords));
        assert_eq!(fill(&mut quotas, 2, &[]), (RECORDS.0 - RECORDS.1, Refusal::Records));
        (0..RECORDS.1).for_each(|_| quotas.drop_record(1, "c", &[]));
        (0..RECORDS.0 - RECORDS.1).for_each(|_| quotas.drop_record(2, "c", &[]));
        let first = fill(&mut quotas, 1, &LARGE).0;
        let second = fill(&mut quotas, 2, &LARGE).0;
        let (third, refusal) = fill(&mut quotas, 3, &LARGE);
        assert_eq!(refusal, Refusal::Bytes);
        (0..third).for_each(|_| quotas.drop_record(3, "c", &LARGE));
        (0..first).for_each(|_| quotas.drop_record(1, "c", &LARGE));
        (0..second).for_each(|_| quotas.drop_record(2, "c", &LARGE));
        for client in quotas.by_client.keys().copied().collect::<Vec<_>>() {
            (0..quotas.of(client).sessions).for_each(|_| quotas.drop_session(client));
        }
        assert_eq!(quotas, Quotas::default());
    }
}
