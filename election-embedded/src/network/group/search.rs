//! The search for the Raft leader: one member after the other is asked, until one answers as such.

use std::collections::BTreeSet;
use std::time::Duration;

use election_core::Backoff;
use election_core::clock::Instant;
use futures::StreamExt;

use super::{ClusterClient, ClusterError};
use crate::network::{CallError, Failure, HandshakeError, NodeClient, Request, Response};
use crate::state_machine::NodeId;

/// Instead of following every so manieth hint, a member is asked that was not yet.
const HINTS: u32 = 3;

/// What an error says about the next attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Then {
    /// Nothing was done. Another member may lead.
    Another,
    /// The same, but the request may have taken effect.
    AnotherInDoubt,
    /// Nothing was done, and this member is said to lead.
    Named(NodeId),
    /// Nothing was done. The same member may do it later, and no other would.
    SameLater,
    /// This member turns us away, and alone it may be the one that is wrong.
    TurnedAway,
    /// It would be the same everywhere.
    Hopeless,
}

impl Then {
    fn after(error: &CallError) -> Self {
        match error {
            CallError::Failure(failure) => match failure {
                Failure::NotLeader { leader: Some(leader) } => Self::Named(*leader),
                Failure::NotLeader { leader: None }
                | Failure::VotingSuspended
                | Failure::Unconfirmed { .. } => Self::Another,
                Failure::LimitExceeded { .. } => Self::SameLater,
                Failure::NoQuorum | Failure::OutcomeUnknown | Failure::Stopped { .. } => Self::AnotherInDoubt,
                Failure::Forbidden { .. }
                | Failure::ChangeNotPossibleNow { .. }
                | Failure::InvalidChange { .. }
                | Failure::Removed(_) => Self::Hopeless,
            },
            CallError::Connection(_) | CallError::WrongDataDirectory(_) | CallError::Timeout(_) => {
                Self::AnotherInDoubt
            }
            CallError::Refused(
                HandshakeError::Unavailable { .. } | HandshakeError::TooManyConnections { .. },
            ) => Self::Another,
            CallError::Refused(_) | CallError::Tls(_) => Self::TurnedAway,
            // Not the answers of a member.
            CallError::Stalled(_) | CallError::ClusterRecreated { .. } | CallError::TwoClusters(_) => {
                Self::Hopeless
            }
        }
    }
}

impl ClusterClient {
    /// Asks one member after the other until one answers as leader, for no longer than `patience`. Sets `maybe_done` if an
    /// attempt before the one that was answered may have taken effect.
    pub(super) async fn search<T, F>(
        &self,
        patience: Duration,
        maybe_done: &mut bool,
        ask: impl Fn(NodeId, NodeClient, Duration) -> F,
    ) -> Result<T, ClusterError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let started = Instant::now();
        let left = || patience.saturating_sub(Instant::now().saturating_duration_since(started));
        let mut found = self.found.subscribe();
        found.mark_unchanged();
        let mut target = self.first();
        let mut backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(50));
        let (mut tried, mut hints, mut refused, mut visited) = (0, 0, BTreeSet::new(), BTreeSet::new());
        // The answer when time is up: that one member turns us away is not the group's word.
        let mut passing = CallError::Timeout(patience);
        let mut leaders = None;
        loop {
            tried += 1;
            let link = self.known.link(&mut target);
            let elsewhere = async { while found.changed().await.is_ok() && *found.borrow() == target {} };
            let asked = tokio::select! {
                asked = ask(target, link.clone(), self.attempt.min(left())) => asked,
                // Another request has found another leader: this one need not wait for a member that hangs.
                () = elsewhere => {
                    *maybe_done = true;
                    target = *found.borrow();
                    continue;
                }
            };
            let error = match asked {
                Ok(answer) => {
                    self.leads(target);
                    return Ok(answer);
                }
                Err(error) => error,
            };
            visited.insert(target);
            let leaders = leaders.get_or_insert_with(|| self.leaders());
            let members = self.members().len();
            let (mut next, mut hopeless) = (self.known.after(target), false);
            let then = Then::after(&error);
            // Which limit is in the way says more than who does not lead, or that a last attempt was too short.
            let says_less =
                matches!(error, CallError::Failure(Failure::NotLeader { .. }) | CallError::Timeout(_))
                    && matches!(
                        passing,
                        CallError::Refused(HandshakeError::TooManyConnections { .. })
                            | CallError::Failure(Failure::LimitExceeded { .. })
                    );
            if then != Then::TurnedAway && !says_less {
                passing = error.clone();
            }
            match then {
                Then::Another => {}
                Then::AnotherInDoubt => *maybe_done = true,
                Then::Named(leader) => {
                    hints += 1;
                    // Whoever is cut off from the others names a leader of the past for ever. But who is about to lead needs a
                    // moment, and to ask the others meanwhile costs each of them a handshake with every client.
                    if hints % HINTS != 0 {
                        next = self.redirected(target, &link, leader, self.attempt.min(left())).await;
                    } else if let Some(member) =
                        self.members().keys().find(|member| !visited.contains(*member))
                    {
                        next = *member;
                    } else {
                        visited.clear();
                    }
                }
                Then::SameLater => next = target,
                Then::TurnedAway => {
                    refused.insert(target);
                    hopeless = self.members().keys().all(|member| refused.contains(member));
                }
                Then::Hopeless => hopeless = true,
            }
            self.doubt(target, next);
            target = next;
            let left = left();
            // A last attempt of no time at all would only hide what the one before it found out.
            if hopeless || left < Duration::from_millis(1) {
                self.known.back_to_the_list();
                let last = if hopeless { error } else { passing };
                return Err(self.failed(patience, last));
            }
            // One round at full speed (a redirect, or the leader has just crashed), then slower.
            if tried >= members {
                tokio::select! {
                    () = tokio::time::sleep(backoff.next_delay().min(left / 2)) => {}
                    Some(leader) = leaders.next() => {
                        target = leader;
                        // Not serving yet, perhaps: that takes it a moment.
                        backoff.reset();
                    }
                }
            }
        }
    }

    /// Whom to ask after `target` has named `leader`. If this process does not know that one, `target` says where
    /// it is.
    async fn redirected(
        &self,
        target: NodeId,
        link: &NodeClient,
        leader: NodeId,
        attempt: Duration,
    ) -> NodeId {
        if !self.members().contains_key(&leader)
            && let Ok(Response::Status(status)) = link.call(Request::Status, attempt).await
        {
            self.update_members(&status.members);
        }
        if self.members().contains_key(&leader) { leader } else { self.known.after(target) }
    }
}
