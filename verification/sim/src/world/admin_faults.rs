//! Administrative faults: membership changes, deleted records and ended sessions.

use election_raft::Join;

use super::{RESTART_DELAY, World};
use crate::machine::Machine;
use crate::net::machine_of_id;
use crate::scenario::{FAULTS_UNTIL, Kind, PlannedFault, Role, Target};
use crate::shared::Task;

/// Never remove members below this number: a smaller group stalls on every fault.
const MIN_MEMBERS: usize = 2;

impl World {
    /// Starts a membership change, or deposes a leader.
    pub(super) fn inject_administrative(&mut self, fault: &PlannedFault) {
        let members = self.shared.raft.members();
        // Forget removals that are complete.
        self.leaving.retain(|id| members.contains(id));
        let elections = &self.shared.settings.elections;
        let election = elections[fault.seed as usize % elections.len()].clone();
        match fault.kind {
            Kind::DeleteRecord => self.ask(Task::Delete(election)),
            Kind::EndSession => self.ask(Task::EndSession(election)),
            Kind::AddMember => {
                self.start_new_member(fault, Join::Request);
            }
            _ => {
                let Some(old) = self.member_to_remove(fault) else { return };
                if fault.kind == Kind::ReplaceMember {
                    if self.start_new_member(fault, Join::Replace(old)) {
                        self.leaving.insert(old);
                    }
                } else if members.len() - self.leaving.len() > MIN_MEMBERS {
                    self.leaving.insert(old);
                    self.note(fault, machine_of_id(old));
                    self.ask(Task::Remove(old));
                }
            }
        }
    }

    /// Picks a member, running or not, that is not being removed already.
    fn member_to_remove(&self, fault: &PlannedFault) -> Option<u64> {
        let staying: Vec<u64> =
            self.shared.raft.members().into_iter().filter(|id| !self.leaving.contains(id)).collect();
        let leader = self.shared.group().leader();
        match fault.target {
            Target::GroupLeader => leader.filter(|leader| staying.contains(leader)),
            Target::ElectionLeader | Target::Any(_) => {
                staying.get(fault.seed as usize % staying.len().max(1)).copied()
            }
        }
    }

    /// Starts a joining member on a spare machine. False if that is not possible.
    fn start_new_member(&mut self, fault: &PlannedFault, join: Join) -> bool {
        let is_free = |machine: &&mut Machine| {
            machine.role == Role::Member { campaigns: false, join: Join::Request } && machine.is_new()
        };
        // There is no group to join yet.
        if self.shared.raft.members().is_empty() {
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

    /// Records the membership change in the journal as a disturbance that lasts as long as the planned fault.
    fn note(&mut self, fault: &PlannedFault, machine: usize) {
        let until = (self.now + fault.lasts).min(FAULTS_UNTIL);
        self.disturb(machine, fault.kind, until);
    }

    /// Queues a task for the administrator, and starts the administrator's process on first use.
    fn ask(&mut self, task: Task) {
        self.shared.tasks.add(task);
        let machine = self.machines.iter_mut().find(|machine| machine.role == Role::Administrator);
        if let Some(machine) = machine.filter(|machine| machine.is_new()) {
            self.pids += 1;
            machine.start(self.now, self.pids);
        }
    }

    /// Restarts a removed member with an empty disk. The group must refuse it.
    pub(super) fn rejoin_under_old_id(&mut self, index: usize) {
        let again = Role::Member { campaigns: false, join: Join::Request };
        let machine = &mut self.machines[index];
        // Each machine tries only once, and only while faults are still being injected.
        if machine.tried_to_rejoin || self.now > FAULTS_UNTIL {
            return;
        }
        (machine.tried_to_rejoin, machine.role) = (true, again);
        machine.replace_disk();
        self.starts.push((self.now + RESTART_DELAY, index));
    }
}
