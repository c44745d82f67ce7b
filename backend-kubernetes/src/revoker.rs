//! Closes the session of a dead process, with the same writes that the process itself would have made.

use election_core::backend::{Revoke, malformed_handle};
use election_core::{Result, Timing};

use crate::api::{Api, Selector, retry};
use crate::election::{Election, remove_records};
use crate::lease::ElectionLease;
use crate::object::Lease;
use crate::session_leases::{self, NOT_OF_A_SESSION};

pub(crate) struct Revoker {
    pub(crate) api: Api,
    pub(crate) timing: Timing,
}

impl Revoker {
    /// Returns the Leases in which the session may have records, and their revision.
    async fn list(&self, session: &str) -> Result<(Vec<Lease>, u64)> {
        if !session_leases::is_session_id(session) {
            return Err(malformed_handle());
        }
        retry(self.api.timeout).run(|| self.api.list(Selector::Labels(NOT_OF_A_SESSION))).await
    }

    /// Removes the session's records and its own Lease, which can exist without records. Returns whether it had records.
    pub(crate) async fn remove(&self, session: &str) -> Result<bool> {
        let (leases, revision) = self.list(session).await?;
        let found = has_records(leases.clone(), session);
        let mut elections = Vec::new();
        for lease in leases {
            let election = Election::new(lease.metadata.name.clone(), self.api.clone(), self.timing);
            election.learn(Some(lease), revision, None)?;
            elections.push(election);
        }
        remove_records(&self.api, session, elections).await?;
        retry(self.api.timeout).run(|| session_leases::delete(&self.api, session)).await.map(|()| found)
    }
}

fn has_records(leases: Vec<Lease>, session: &str) -> bool {
    let mut leases = leases.into_iter().flat_map(ElectionLease::parse);
    leases.any(|lease| lease.records().any(|record| record.session == session))
}

impl Revoke for Revoker {
    /// Session ids are random, so a match cannot be an unrelated session in another namespace or cluster.
    async fn exists(&self, session: &str) -> Result<bool> {
        Ok(has_records(self.list(session).await?.0, session))
    }

    async fn end(&self, session: &str) -> Result<()> {
        self.remove(session).await.map(drop)
    }
}
