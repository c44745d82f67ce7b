//! [`PaxosAdmin`]: administers a group.

use std::ops::Deref;

use election_core::Result;
use election_embedded::admin::Admin;

use crate::config::{BACKEND, PaxosConfig};

/// An administrative client of a Paxos group. [`Admin`] has its methods.
#[derive(Debug, Clone)]
pub struct PaxosAdmin(Admin);

impl PaxosAdmin {
    /// Creates a client for the group in `config`. Sends nothing yet.
    ///
    /// # Errors
    /// `InvalidConfig` as [`PaxosConfig::validate`], or if a certificate file is invalid.
    pub fn new(config: &PaxosConfig) -> Result<Self> {
        config.validate()?;
        Admin::new(BACKEND, config.group(), config.timeout).map(Self)
    }
}

impl Deref for PaxosAdmin {
    type Target = Admin;

    fn deref(&self) -> &Admin {
        &self.0
    }
}
