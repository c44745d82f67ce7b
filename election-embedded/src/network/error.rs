//! Client-side errors. The errors that are sent over the wire are in [`protocol`](super::protocol).

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use election_core::clock::rounded;
use tokio_rustls::rustls::{self, AlertDescription, CertificateError, InvalidMessage};

use super::protocol::{Failure, HandshakeError};
use crate::state_machine::State;

/// Why a request to one node failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// Connecting failed, or the connection broke. The request may have taken effect.
    #[error("{0}")]
    Connection(String),
    /// No response arrived in time. The request may have taken effect.
    #[error("no answer within {:?}", rounded(*.0))]
    Timeout(Duration),
    /// The request was not sent, because this process is at its limit of requests in flight, and none of
    /// those requests is being answered.
    #[error("none of this process's requests got an answer in {:?}: check that a majority of the members is up", rounded(*.0))]
    Stalled(Duration),
    /// The node rejected the handshake.
    #[error(transparent)]
    Refused(#[from] HandshakeError),
    /// The node lost its disk, or runs on an old copy of its data directory.
    #[error("{0}")]
    WrongDataDirectory(HandshakeError),
    /// The cluster's log position went backwards.
    #[error(
        "the group was recreated, and its tokens went backwards (from {before} to {now}), so resources that check fencing tokens \
         will reject its leaders: restart all members with `epoch={}`, or, if no resource checks tokens, just restart this process",
        State::epoch_of(*before) + 1
    )]
    ClusterRecreated {
        /// The highest log position that this process had seen before it sent the request.
        before: u64,
        /// The log position in the response.
        now: u64,
    },
    /// The configured addresses belong to two different clusters.
    #[error("{0}")]
    TwoClusters(Arc<str>),
    /// A member that has not joined a group yet has a different member list from the other members. The error
    /// clears when that member is reconfigured or stopped.
    #[error("{0}")]
    ListsDiffer(Arc<str>),
    /// The TLS handshake failed.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The node responded with an error.
    #[error(transparent)]
    Failure(#[from] Failure),
}

/// Why a TLS handshake failed, as the client sees it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    /// The node does not use TLS.
    #[error(
        "the node answers without TLS: start it with `rafts://` or `paxos+tls://` and a certificate, or connect without TLS"
    )]
    Plaintext,
    /// The node's certificate is invalid.
    #[error("the node's certificate is not accepted: {0}")]
    InvalidPeerCertificate(String),
    /// The node's certificate is not valid yet.
    #[error("the clock of this machine is not set, or the node's certificate is not valid yet: {0}")]
    Clock(String),
    /// The node rejects this process's certificate.
    #[error(
        "the node does not accept this process's certificate ({0}): the certificate must be signed by the node's CA, \
         must not have expired, and must name a member or a client of this cluster"
    )]
    CertificateRejected(String),
}

/// Classifies an I/O error during the handshake.
impl From<io::Error> for CallError {
    fn from(error: io::Error) -> Self {
        let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
            return Self::Connection(match error.kind() {
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                    "the node closed the connection during the handshake: it may have too many connections, in total or \
                     from this address"
                        .into()
                }
                _ => error.to_string(),
            });
        };
        match tls {
            rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType) => TlsError::Plaintext.into(),
            rustls::Error::InvalidCertificate(why @ CertificateError::NotValidYetContext { .. }) => {
                TlsError::Clock(why.to_string()).into()
            }
            rustls::Error::InvalidCertificate(why) => {
                TlsError::InvalidPeerCertificate(why.to_string()).into()
            }
            rustls::Error::AlertReceived(
                alert @ (AlertDescription::BadCertificate
                | AlertDescription::UnsupportedCertificate
                | AlertDescription::CertificateRevoked
                | AlertDescription::CertificateExpired
                | AlertDescription::CertificateUnknown
                | AlertDescription::CertificateRequired
                | AlertDescription::UnknownCA
                | AlertDescription::AccessDenied
                | AlertDescription::DecryptError),
            ) => TlsError::CertificateRejected(format!("{alert:?}")).into(),
            other => Self::Connection(other.to_string()),
        }
    }
}

/// Why a request to the cluster failed, after retries.
#[derive(Debug, Clone, thiserror::Error)]
pub struct ClusterError {
    /// The members' addresses.
    pub(super) members: String,
    /// The request's time limit.
    pub(super) within: Duration,
    /// The most informative error of the last attempts.
    pub last: CallError,
    /// Set if this process reaches too few members for a quorum.
    pub(super) missing_quorum: Option<Box<MissingQuorum>>,
}

/// How many voting members a process reaches, if they are too few for a quorum.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "only {reachable} of {voters} members {} reachable, and {needed} are needed for a quorum: start the missing \
     members, or check the network path to them ({unreachable})",
    if *reachable == 1 { "is" } else { "are" }
)]
pub(super) struct MissingQuorum {
    pub(super) reachable: usize,
    pub(super) needed: usize,
    pub(super) voters: usize,
    /// The addresses of the other members.
    pub(super) unreachable: String,
}

impl ClusterError {
    /// Returns whether the session must be given up. There are two cases:
    ///
    /// - The cluster says that the session belongs to another client, because this process's certificate has
    ///   changed or a recreated cluster has reused the session id.
    /// - The configured members belong to two clusters, each of which could elect a leader.
    pub(crate) fn is_session_rejected(&self) -> bool {
        matches!(self.last, CallError::Failure(Failure::Forbidden { .. }) | CallError::TwoClusters(_))
    }

    /// Returns whether the request exceeded one of the node's limits.
    pub(crate) fn is_limit(&self) -> bool {
        matches!(self.last, CallError::Failure(Failure::LimitExceeded { .. }))
    }
}

impl fmt::Display for ClusterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let members = &self.members;
        let within = rounded(self.within);
        // The last error is then only a symptom, such as a member's response that it is not the leader.
        if let Some(missing_quorum) = &self.missing_quorum {
            return missing_quorum.fmt(f);
        }
        match &self.last {
            // Show these errors without the prefix "no member answered as the group's leader". That would be
            // wrong, because the group leader did answer, or was never asked.
            last @ (CallError::ClusterRecreated { .. }
            | CallError::TwoClusters(_)
            | CallError::ListsDiffer(_)
            | CallError::Stalled(_)
            | CallError::Failure(
                Failure::LimitExceeded { .. }
                | Failure::ChangeNotPossibleNow { .. }
                | Failure::InvalidChange { .. }
                | Failure::Forbidden { .. },
            )) => last.fmt(f),
            // Do not show the inner timeout: it is only what was left of `within` for the last attempt.
            CallError::Timeout(_) => {
                write!(f, "no member of {members} answered as the group's leader within {within:?}")
            }
            last => {
                write!(f, "no member of {members} answered as the group's leader within {within:?}: {last}")
            }
        }
    }
}
