//! Closes the session of a dead process, as that process would.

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
}

impl Revoke for Revoker {
    /// The id is random, so no other namespace or cluster has it.
    async fn exists(&self, session: &str) -> Result<bool> {
        let mut leases = self.list(session).await?.0.into_iter().flat_map(ElectionLease::parse);
        Ok(leases.any(|lease| lease.records().any(|record| record.session == session)))
    }

    async fn end(&self, session: &str) -> Result<()> {
        let (leases, revision) = self.list(session).await?;
        let mut elections = Vec::new();
        for lease in leases {
            let election = Election::new(lease.metadata.name.clone(), self.api.clone(), self.timing);
            election.learn(Some(lease), revision, None)?;
            elections.push(election);
        }
        remove_records(&self.api, session, elections).await?;
        retry(self.api.timeout).run(|| session_leases::delete(&self.api, session)).await
    }
}
