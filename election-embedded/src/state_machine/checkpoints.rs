//! [`Checkpoints`]: stores each election's checkpoint, a value that one leader leaves for the next.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::command::Refusal;
use super::quotas::{Client, Quotas};

/// The most recently saved checkpoint of an election.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Save {
    pub(super) token: u64,
    /// The sequence number of this save among the saves with the same `token`.
    pub(super) sequence: u64,
    /// The group's epoch when the checkpoint was saved. The operator raises the epoch after the group has
    /// lost data.
    pub(super) epoch: u64,
    /// The client whose quota the checkpoint counts against, which is the client that first saved it.
    pub(super) client: Client,
    pub(super) value: Bytes,
}

/// The checkpoints by election. Cloning does not copy the values, which are reference counted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checkpoints(BTreeMap<Arc<str>, Save>);

impl Checkpoints {
    pub(super) fn get(&self, election: &str) -> Option<&Save> {
        self.0.get(election)
    }

    /// Stores a checkpoint from the election's leader, unless the save is a late duplicate. The quota counts
    /// checkpoints rather than bytes, so only an election's first save can be refused.
    pub(super) fn save(&mut self, election: &str, save: Save, quotas: &mut Quotas) -> Result<(), Refusal> {
        match self.0.get_mut(election) {
            Some(last) if last.token == save.token && last.sequence >= save.sequence => {}
            Some(last) => *last = Save { client: last.client, ..save },
            None => {
                quotas.check_checkpoint(save.client)?;
                quotas.add_checkpoint(save.client);
                self.0.insert(election.into(), save);
            }
        }
        Ok(())
    }

    pub(super) fn remove(&mut self, election: &str, quotas: &mut Quotas) {
        if let Some(last) = self.0.remove(election) {
            quotas.drop_checkpoint(last.client);
        }
    }

    /// Adds all checkpoints to `quotas`, which must be rebuilt after a snapshot is decoded.
    pub(super) fn charge(&self, quotas: &mut Quotas) {
        self.0.values().for_each(|save| quotas.add_checkpoint(save.client));
    }

    /// Returns the elections that have a checkpoint and whose names sort after `after`.
    pub(super) fn elections(&self, after: &str) -> impl Iterator<Item = &str> {
        self.0.range::<str, _>((Bound::Excluded(after), Bound::Unbounded)).map(|(name, _)| &**name)
    }
}

#[cfg(test)]
mod tests {
    use election_core::MAX_CHECKPOINT_BYTES;

    use super::super::command::{CandidacyId, Command, Outcome};
    use super::super::quotas::CHECKPOINTS;
    use super::super::state::{CLEANUP_BATCH, State};
    use super::super::tests::Machine;
    use super::*;

    fn save(session: u64, sequence: u64, value: &str) -> Command {
        let candidacy = CandidacyId { session, number: 0 };
        Command::SaveCheckpoint { candidacy, sequence, election: "e".into(), value: value.to_owned().into() }
    }

    fn value(machine: &Machine) -> Bytes {
        machine.state.checkpoint("e").unwrap_or_default().1
    }

    /// Opens a session that campaigns in the election `e`, and returns the session's id.
    fn join(machine: &mut Machine) -> u64 {
        let session = machine.open();
        machine.campaign(session, 0, "e");
        session
    }

    #[test]
    fn only_the_leading_candidacy_saves() {
        let mut machine = Machine::default();
        let first = join(&mut machine);
        let second = join(&mut machine);
        assert_eq!(machine.apply(save(first, 1, "first")), Outcome::Saved);
        assert_eq!(machine.apply(save(second, 1, "waits")), Outcome::Absent);
        machine.apply(Command::Remove {
            candidacy: CandidacyId { session: first, number: 0 },
            election: "e".into(),
        });
        assert_eq!(machine.apply(save(first, 2, "deposed")), Outcome::Absent);
        assert_eq!(value(&machine), "first");
        assert_eq!(machine.apply(save(second, 1, "second")), Outcome::Saved);
        assert_eq!(
            machine.state.checkpoint("e"),
            Some((machine.state.leader("e").unwrap().token, "second".into()))
        );
    }

    #[test]
    fn a_leader_whose_session_has_ended_saves_nothing_while_its_record_stays() {
        let mut machine = Machine::default();
        let large = machine.open();
        for number in 0..CLEANUP_BATCH as u64 {
            machine.campaign(large, number, "other");
        }
        let session = join(&mut machine);
        machine.apply(Command::ExpireSessions { sessions: vec![large, session] });
        assert!(machine.state.leader("e").is_some());
        assert_eq!(machine.apply(save(session, 1, "late")), Outcome::Absent);
    }

    #[test]
    fn a_late_duplicate_or_too_large_a_value_changes_nothing() {
        let mut machine = Machine::default();
        let session = join(&mut machine);
        for (sequence, value) in [(1, "one"), (2, "two"), (1, "one"), (2, "two"), (1, "one")] {
            assert_eq!(machine.apply(save(session, sequence, value)), Outcome::Saved);
        }
        let large = save(session, 3, &"x".repeat(MAX_CHECKPOINT_BYTES + 1));
        assert_eq!(machine.apply(large), Outcome::Refused(Refusal::Checkpoint));
        assert_eq!(value(&machine), "two");
    }

    #[test]
    fn a_removal_spares_candidates_and_later_saves() {
        let mut machine = Machine::default();
        let mut removals = Vec::new();
        for _ in 0..2 {
            let session = join(&mut machine);
            machine.apply(save(session, 1, "saved"));
            let token = machine.state.checkpoint("e").map(|(token, _)| token);
            let removal = Command::RemoveCheckpoint { election: "e".into(), token };
            assert_eq!(machine.apply(removal.clone()), Outcome::InUse);
            machine.apply(Command::CloseSession { session });
            removals.push(removal);
        }
        assert_eq!(machine.apply(removals[0].clone()), Outcome::InUse);
        assert_eq!(machine.state.checkpoints("", 10), ["e"]);
        assert_eq!(machine.apply(removals[1].clone()), Outcome::Removed);
        assert_eq!(machine.state.checkpoint("e"), None);
        assert_eq!(
            State::decode(&machine.state.encode().unwrap()).unwrap(),
            machine.state,
            "the quota is free"
        );
    }

    #[test]
    fn each_new_epoch_counts_until_the_next_save() {
        let mut machine = Machine::default();
        let session = join(&mut machine);
        assert!(!machine.state.has_new_epoch("e"));
        for epoch in 1..=2 {
            machine.apply(Command::RaiseEpoch { epoch });
            assert!(machine.state.has_new_epoch("e"));
            machine.apply(save(session, epoch, "saved"));
            assert!(!machine.state.has_new_epoch("e"));
        }
    }

    #[test]
    fn the_quota_refuses_only_first_saves() {
        let mut checkpoints = Checkpoints::default();
        let mut quotas = Quotas::default();
        let mut save = |client, number, token| {
            let save = Save { token, sequence: 1, epoch: 0, client, value: Bytes::new() };
            checkpoints.save(&format!("e{number}"), save, &mut quotas)
        };
        (0..CHECKPOINTS.1).for_each(|number| save(1, number, 1).unwrap());
        assert_eq!(save(1, CHECKPOINTS.1, 1), Err(Refusal::ClientCheckpoints));
        (CHECKPOINTS.1..CHECKPOINTS.0).for_each(|number| save(2, number, 1).unwrap());
        assert_eq!(save(3, CHECKPOINTS.0, 1), Err(Refusal::Checkpoints));
        assert_eq!(save(3, 0, 2), Ok(()));
    }
}
