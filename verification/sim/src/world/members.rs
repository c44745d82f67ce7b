//! Changes that an administrator makes: of the members, and of records.

use election_raft::Join;

use super::{REVIVE, World};
use crate::machine::Machine;
use crate::net::machine_of_id;
use crate::plan::{Aim, FAULTS_UNTIL, Kind, PlannedFault};
use crate::roles::Role;
use crate::roles::administrator::Task;

/// A group of fewer stands still with every fault.
const FEWEST: usize = 2;

impl World {
    /// Has the administrator change the group's members, or remove a record.
    pub(super) fn inject_intended(&mut self, fault: &PlannedFault) {
        let members = self.shared.ledger.members();
        // Those who were told to go, and have not gone yet.
        self.leaving.retain(|id| members.contains(id));
        match fault.kind {
            Kind::DeleteRecord => {
                let elections = &self.shared.settings.elections;
                let election = elections[fault.seed as usize % elections.len()].clone();
                self.ask(Task::Delete(election));
            }
            Kind::AddMember => {
                self.bring(fault, Join::Ask);
            }
            _ => {
                let Some(old) = self.whom_to_remove(fault) else { return };
                if fault.kind == Kind::ReplaceMember {
                    if self.bring(fault, Join::Replace(old)) {
                        self.leaving.insert(old);
                    }
                } else if members.len() - self.leaving.len() > FEWEST {
                    self.leaving.insert(old);
                    self.note(fault, machine_of_id(old));
                    self.ask(Task::Remove(old));
                }
            }
        }
    }

    /// A member that is not told to go already, up or down.
    fn whom_to_remove(&self, fault: &PlannedFault) -> Option<u64> {
        let staying: Vec<u64> =
            self.shared.ledger.members().into_iter().filter(|id| !self.leaving.contains(id)).collect();
        let leader = self.shared.ledger.leader().map(|(_, member)| member);
        match fault.aim {
            Aim::RaftLeader => leader.filter(|leader| staying.contains(leader)),
            Aim::Claimant | Aim::Anybody(_) => {
                staying.get(fault.seed as usize % staying.len().max(1)).copied()
            }
        }
    }

    /// Starts a member on a machine that had none yet, if there is one left; it asks to be let in.
    fn bring(&mut self, fault: &PlannedFault, join: Join) -> bool {
        let is_free = |machine: &&mut Machine| {
            machine.role == Role::Member { campaigns: false, join: Join::Ask } && machine.is_new()
        };
        // Before the group is formed nobody knows whom to ask.
        if self.shared.ledger.members().is_empty() {
            return false;
        }
        let Some(machine) = self.machines.iter_mut().find(is_free) else { return false };
        machine.role = Role::Member { campaigns: false, join };
        self.pids += 1;
        machine.start(self.now, self.pids);
        let index = machine.index;
        self.note(fault, index);
        true
    }

    /// Writes the fault down: it may disturb for as long as any other fault.
    fn note(&mut self, fault: &PlannedFault, machine: usize) {
        let until = (self.now + fault.lasts).min(FAULTS_UNTIL);
        self.disturb(machine, fault.kind, until);
    }

    /// Gives the administrator something to do; it is started when it is needed.
    fn ask(&mut self, task: Task) {
        self.shared.tasks.add(task);
        let machine = self.machines.iter_mut().find(|machine| machine.role == Role::Administrator);
        if let Some(machine) = machine.filter(|machine| machine.is_new()) {
            self.pids += 1;
            machine.start(self.now, self.pids);
        }
    }

    /// A member that was removed comes back, with an empty disk, and must not be let in.
    pub(super) fn try_again_under_the_same_id(&mut self, index: usize) {
        let again = Role::Member { campaigns: false, join: Join::Ask };
        let machine = &mut self.machines[index];
        // Once is enough.
        if machine.comes_back || self.now > FAULTS_UNTIL {
            return;
        }
        (machine.comes_back, machine.role) = (true, again);
        machine.replace_disk();
        self.starts.push((self.now + REVIVE, index));
    }
}
