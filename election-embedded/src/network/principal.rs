//! Authenticated names: the [`Identity`] in a certificate, and the [`Principal`] of a connection.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use tokio_rustls::rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

use crate::state_machine::NodeId;

/// The name under which a peer is authorised, and under which its quotas are counted. The peer cannot choose it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Principal {
    /// The identity in its certificate.
    Certificate(Identity),
    /// Its IP address, on a plaintext connection.
    Address(IpAddr),
}

impl Principal {
    /// Returns the principal of a plaintext connection from `address`.
    pub fn address(address: IpAddr) -> Self {
        Self::Address(match address {
            // An IPv6 machine can choose any address in its /64, so the whole /64 is one principal.
            IpAddr::V6(address) => match address.to_ipv4_mapped() {
                Some(mapped) => IpAddr::V4(mapped),
                None if address.is_loopback() => address.into(),
                None => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
            },
            v4 @ IpAddr::V4(_) => v4,
        })
    }

    /// Returns whether the peer may remove other clients' candidacies and sessions. Without TLS, every peer
    /// may.
    pub(crate) fn is_admin(&self) -> bool {
        match self {
            Self::Certificate(Identity::Node(_) | Identity::Admin(_)) | Self::Address(_) => true,
            Self::Certificate(Identity::Client(_)) => false,
        }
    }

    /// Returns the member id in the peer's certificate, if any.
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Certificate(Identity::Node(id)) => Some(*id),
            _ => None,
        }
    }

    /// Returns whether the peer may act as member `id`. Without TLS, every peer may.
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

/// The role and name that a certificate gives its holder in one cluster.
///
/// The identity is a DNS name among the certificate's subject alternative names, because every CA tool can
/// issue DNS names and every TLS library can verify them. The name need not resolve. Other names in the
/// certificate are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Identity {
    /// `node-<id>.<cluster>`: a member.
    Node(NodeId),
    /// `<who>.client.<cluster>`: a client, which may campaign and observe.
    Client(String),
    /// `<who>.admin.<cluster>`: an administrator, who may also remove other clients' candidacies and
    /// sessions.
    Admin(String),
}

impl Identity {
    /// Returns the DNS name of this identity in `cluster`.
    pub fn name(&self, cluster: &str) -> String {
        format!("{self}.{cluster}")
    }

    /// Parses a DNS name. Returns `None` if the name is not a valid identity in `cluster`.
    fn parse(name: &str, cluster: &str) -> Option<Self> {
        let name = name.to_ascii_lowercase();
        let of_group = name.strip_suffix(cluster)?.strip_suffix('.')?;
        let Some((who, role)) = of_group.rsplit_once('.') else {
            let id = of_group.strip_prefix("node-")?;
            // Require the canonical spelling, or `node-01` would be an alias of `node-1`.
            return id.parse().ok().filter(|read: &NodeId| read.to_string() == id).map(Self::Node);
        };
        // Reject wildcards, because an identity must name exactly one holder.
        let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
        if who.is_empty() || !who.chars().all(plain) {
            return None;
        }
        match role {
            "client" => Some(Self::Client(who.to_owned())),
            "admin" => Some(Self::Admin(who.to_owned())),
            _ => None,
        }
    }

    /// Returns the certificate's identity in `cluster`.
    ///
    /// # Errors
    /// Fails unless the certificate has exactly one identity in `cluster`. The error lists the certificate's
    /// names.
    pub fn of(certificate: &CertificateDer<'_>, cluster: &str) -> Result<Self, String> {
        let parsed = EndEntityCert::try_from(certificate).map_err(|error| format!("unreadable ({error})"))?;
        let names: Vec<&str> = parsed.valid_dns_names().collect();
        let mut found = names.iter().filter_map(|name| Self::parse(name, cluster));
        match (found.next(), found.next()) {
            (Some(identity), None) => Ok(identity),
            (None, _) if names.is_empty() => Err("no DNS name other than wildcards".into()),
            _ => Err(names.join(", ")),
        }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node-{id}"),
            Self::Client(who) => write!(f, "{who}.client"),
            Self::Admin(who) => write!(f, "{who}.admin"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_names_of_the_own_cluster_parse() {
        let read = |name| Identity::parse(name, "prod");
        assert_eq!(read("node-12.prod"), Some(Identity::Node(12)));
        assert_eq!(read("NODE-1.Prod"), Some(Identity::Node(1)));
        assert_eq!(read("billing.client.prod"), Some(Identity::Client("billing".into())));
        assert_eq!(read("ops.admin.prod"), Some(Identity::Admin("ops".into())));
        for other in [
            "node-1.other",
            "node-1.xprod",
            "node-1prod",
            "node-01.prod",
            "node-+1.prod",
            "node-.prod",
            "node-1.client.prod.x",
            "*.prod",
            "*.client.prod",
            "a.b.client.prod",
            ".client.prod",
            "client.prod",
            "a.member.prod",
            "prod",
            "",
        ] {
            assert_eq!(read(other), None, "{other}");
        }
        // A client named like a member is still a client.
        assert_eq!(read("node-1.client.prod"), Some(Identity::Client("node-1".into())));
    }

    #[test]
    fn names_round_trip() {
        for identity in [Identity::Node(3), Identity::Client("a-b".into()), Identity::Admin("o".into())] {
            assert_eq!(Identity::parse(&identity.name("c"), "c"), Some(identity));
        }
    }

    #[test]
    fn an_ipv6_network_counts_as_one_address() {
        let of = |text: &str| Principal::address(text.parse().unwrap());
        assert_eq!(of("2001:db8::1"), of("2001:db8::ffff"));
        assert_ne!(of("2001:db8::1"), of("2001:db8:0:1::1"));
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));
    }
}
