//! Fencing tokens and an in-memory fence.
//!
//! See `election::fencing` for the rules of fencing, and for a fence in an SQL database.

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::candidate::ElectionName;
use crate::error::{Error, ErrorKind, Operation, Result};

/// A number that strictly increases from one leadership of an election to the next.
///
/// The coordination service determines the order. The token is the create revision on etcd, the `czxid` on
/// ZooKeeper, and the log index of the granting entry on Raft. Paxos and Redis can lose their state, so they
/// use the wall clock to keep tokens increasing across such a loss.
///
/// Send the token with every write. A resource that rejects every token below the highest it has seen is safe
/// from former leaders, however late their writes arrive. See Kleppmann, "How to do distributed locking"
/// (2016), and Burrows, "The Chubby lock service" (OSDI 2006), which calls the token a sequencer.
///
/// Tokens of different elections, or of different coordination services, must not be compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FencingToken(u64);

impl FencingToken {
    /// Wraps a number issued by a coordination service.
    #[must_use]
    pub const fn new(value: u64) -> Self {
        Self(value)
    }

    /// Returns the number, to be sent to the resource.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// Parses what `Display` prints, for example a token received in an HTTP header.
///
/// ```
/// # use election_core::FencingToken;
/// assert_eq!("41".parse(), Ok(FencingToken::new(41)));
/// ```
impl FromStr for FencingToken {
    type Err = ParseIntError;

    fn from_str(s: &str) -> Result<Self, ParseIntError> {
        s.parse().map(Self)
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The reason a fence rejected a former leader's token. Get it from an [`Error`] with
/// [`Error::downcast_ref`].
///
/// This struct will not gain fields, so custom fences can construct it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[error("token {token} is below {highest}, the highest seen")]
pub struct Fenced {
    /// The rejected token.
    pub token: FencingToken,
    /// The highest token that the fence has seen.
    pub highest: FencingToken,
}

impl From<Fenced> for Error {
    fn from(fenced: Fenced) -> Self {
        Self::new(ErrorKind::NotLeader, Operation::Fence)
            .with_message(
                "the fence rejected the token because a newer leader has written: roll back and stop",
            )
            .with_source(fenced)
    }
}

/// A fence that checks tokens for in-memory data.
///
/// Keep the fence behind the same lock as the data, and hold the lock from the check until the write is done.
/// Otherwise the next leader can write between the check and the write, and the fence protects nothing.
///
/// The fence's state is lost when the process exits, so do not use it for data that outlives the process.
///
/// ```
/// use std::sync::Mutex;
/// use election_core::fencing::MemoryFence;
/// use election_core::{ElectionName, FencingToken};
///
/// #[derive(Default)]
/// struct Routes {
///     fence: MemoryFence,
///     present: String,
/// }
///
/// fn set(routes: &Mutex<Routes>, token: FencingToken, to: &str) -> election_core::Result<()> {
///     let mut routes = routes.lock().unwrap();
///     routes.fence.check_token(&ElectionName::new("router")?, token)?;
///     routes.present = to.to_owned(); // under the same lock as the check
///     Ok(())
/// }
///
/// let routes = Mutex::new(Routes::default());
/// set(&routes, FencingToken::new(8), "the successor's")?;
/// assert!(set(&routes, FencingToken::new(7), "a late one").is_err());
/// assert_eq!(routes.lock().unwrap().present, "the successor's");
/// # Ok::<(), election_core::Error>(())
/// ```
#[derive(Debug, Clone, Default)]
pub struct MemoryFence {
    highest: HashMap<ElectionName, FencingToken>,
}

impl MemoryFence {
    /// Checks `token`, and stores it as the highest token of `election`. A token equal to the highest is
    /// accepted, because it comes from the same leader.
    ///
    /// # Errors
    /// [`ErrorKind::NotLeader`] with [`Fenced`] as its cause if a higher token has been seen: do not write, and stop.
    pub fn check_token(&mut self, election: &ElectionName, token: FencingToken) -> Result<()> {
        match self.highest.get_mut(election) {
            // `<`, not `!=`: a successor's token also differs from the stored one.
            Some(highest) if token < *highest => Err(fenced(election, token, *highest)),
            Some(highest) => {
                *highest = token;
                Ok(())
            }
            None => {
                self.highest.insert(election.clone(), token);
                Ok(())
            }
        }
    }

    /// Returns the highest token accepted in `election`.
    #[must_use]
    pub fn highest(&self, election: &ElectionName) -> Option<FencingToken> {
        self.highest.get(election).copied()
    }
}

fn fenced(election: &ElectionName, token: FencingToken, highest: FencingToken) -> Error {
    Error::from(Fenced { token, highest }).with_election(election)
}
