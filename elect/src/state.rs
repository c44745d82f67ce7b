//! The state of an election, as `observe`, `status` and `serve` report it.

use std::{fmt, sync::Arc, time::Duration};

use election::{CandidateStatus, Elector, FencingToken, LeaderEvent};
use futures::{Stream, StreamExt, stream};
use serde::{Serialize, Serializer};

use crate::output::printable;

/// Delay before restarting a failed observation.
const OBSERVE_AGAIN: Duration = Duration::from_secs(1);

/// The leader of an election, if known. Serialised as the field `state`, plus `leader` if there is a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(tag = "state", content = "leader", rename_all = "lowercase")]
pub(crate) enum State {
    Elected(Leader),
    Vacant,
    /// The name belongs to a shard group, which has no single leader.
    Group,
    /// The service cannot be reached, or the leader has not been seen alive yet. The last known leader is
    /// deliberately omitted, because it may have been replaced.
    #[default]
    Unknown,
}

impl State {
    pub(crate) fn leader(&self) -> Option<&Leader> {
        match self {
            Self::Elected(leader) => Some(leader),
            Self::Vacant | Self::Group | Self::Unknown => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Leader {
    #[serde(flatten)]
    pub(crate) candidate: Candidate,
    /// A string in JSON: tokens exceed 2⁵³, and browsers and jq round such numbers.
    #[serde(serialize_with = "as_string")]
    pub(crate) token: FencingToken,
}

impl fmt::Display for Leader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} leads with token {}", printable(&self.candidate.id), self.token)?;
        match self.candidate.value.as_str() {
            "" => Ok(()),
            value => write!(f, ": {}", printable(value)),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Candidate {
    pub(crate) id: String,
    /// The candidate's value, with invalid UTF-8 replaced by U+FFFD.
    pub(crate) value: String,
    /// Zero unless this comes from a candidate list, because leader events carry no priority.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) priority: u64,
}

impl Candidate {
    pub(crate) fn new(id: &str, value: &[u8]) -> Self {
        Self { id: id.to_owned(), value: String::from_utf8_lossy(value).into_owned(), priority: 0 }
    }
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

fn as_string<S: Serializer>(token: &FencingToken, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&token.get())
}

/// The leader, and the waiting candidates in queue order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Queue {
    #[serde(flatten)]
    pub(crate) state: State,
    pub(crate) waiting: Vec<Candidate>,
    /// What prevents the first waiting candidate from leading, if an operator has to act or wait.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) blocked_by: Option<String>,
}

impl Queue {
    /// Returns whether the election is known to have no candidates.
    pub(crate) fn is_empty(&self) -> bool {
        self.state == State::Vacant && self.waiting.is_empty()
    }
}

impl From<Vec<CandidateStatus>> for Queue {
    fn from(candidates: Vec<CandidateStatus>) -> Self {
        let mut queue = Self { state: State::Vacant, ..Self::default() };
        for status in candidates {
            queue.blocked_by = queue.blocked_by.or(status.blocked_by);
            let candidate =
                Candidate { priority: status.priority, ..Candidate::new(&status.id, &status.value) };
            match status.token {
                Some(token) => queue.state = State::Elected(Leader { candidate, token }),
                None => queue.waiting.push(candidate),
            }
        }
        queue
    }
}

/// Streams the current state and every change. Unlike [`Elector::observe`], it recovers from retryable
/// errors.
pub(crate) fn follow(
    elector: Arc<dyn Elector>,
) -> impl Stream<Item = election::Result<State>> + Send + Unpin {
    let observation = move |elector: Arc<dyn Elector>| {
        let pause = stream::once(tokio::time::sleep(OBSERVE_AGAIN)).filter_map(|()| async { None });
        elector.observe().chain(pause)
    };
    let states = stream::repeat(elector).flat_map(observation).map(|event| match event {
        Ok(LeaderEvent::Elected(election::Leader { id, value, token, .. })) => {
            Ok(State::Elected(Leader { candidate: Candidate::new(&id, &value), token }))
        }
        Ok(LeaderEvent::Vacant) => Ok(State::Vacant),
        Ok(LeaderEvent::Disconnected { .. }) => Ok(State::Unknown),
        Err(error) if error.is_retryable() => {
            tracing::warn!(%error, "observing the election failed, retrying");
            Ok(State::Unknown)
        }
        Err(error) => Err(error),
    });
    states.boxed()
}
