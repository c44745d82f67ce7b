//! Who is at the other end of a connection that this node has accepted.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use super::budget::Shares;
use super::tls::Identity;
use super::wire::Sender;
use crate::state_machine::NodeId;

/// By what a caller is known: that which it cannot choose.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Principal {
    /// Its certificate.
    Certificate(Identity),
    /// Its address, without encryption.
    Address(IpAddr),
}

impl Principal {
    /// The origin of whoever calls from `address` and has shown nothing.
    pub fn address(address: IpAddr) -> Self {
        Self::Address(match address {
            // A host has a whole network of addresses to choose from.
            IpAddr::V6(address) => match address.to_ipv4_mapped() {
                Some(mapped) => IpAddr::V4(mapped),
                None if address.is_loopback() => address.into(),
                None => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
            },
            v4 @ IpAddr::V4(_) => v4,
        })
    }

    /// Whether it may remove what is not its own. Without encryption nobody can be told from anybody else.
    pub fn is_admin(&self) -> bool {
        match self {
            Self::Certificate(Identity::Node(_) | Identity::Admin(_)) | Self::Address(_) => true,
            Self::Certificate(Identity::Client(_)) => false,
        }
    }

    /// The member that it is, by its certificate.
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Certificate(Identity::Node(id)) => Some(*id),
            _ => None,
        }
    }

    /// Whether it may speak as the member `id`.
    pub fn is_node(&self, id: NodeId) -> bool {
        match self {
            Self::Certificate(identity) => *identity == Identity::Node(id),
            Self::Address(_) => true,
        }
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Certificate(identity) => identity.fmt(f),
            Self::Address(address) => address.fmt(f),
        }
    }
}

/// A caller whose greeting was accepted.
#[derive(Debug, Clone)]
pub struct ConnectionInfo {
    /// As what it speaks.
    pub sender: Sender,
    /// By what it is known.
    pub principal: Principal,
    /// What it shares with the other connections of this origin.
    pub shares: Arc<Shares>,
}

impl ConnectionInfo {
    /// A caller that shares with nobody yet.
    pub fn new(sender: Sender, origin: Principal) -> Self {
        Self { sender, principal: origin, shares: Arc::default() }
    }
}
