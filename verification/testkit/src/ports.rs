//! Reserves ports that no other test uses. A "lease" here is a file lock on a port number; it does not expire.
//!
//! Binding port 0 yields an ephemeral port, which some client may take before the server binds it. So this
//! module picks ports below the ephemeral range, and a file lock per port stops two test binaries from
//! picking the same port.

use std::{
    env,
    fs::{self, File},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
};

use anyhow::{Context, Result, bail};

/// Lowest port handed out: below it live well-known services.
const LOWEST: u16 = 12_000;

/// Linux's default start of the ephemeral range.
const OUTGOING: u16 = 32_768;

/// A port that belongs to this process until the value is dropped.
#[derive(Debug)]
pub struct Port {
    address: SocketAddr,
    /// The lock that reserves the port; never read. `None` on a host of a [`Net`](crate::net::Net), which is a network
    /// namespace and so shares its ports with no other test.
    _lock: Option<File>,
}

impl Port {
    /// Leases a free port on loopback.
    ///
    /// # Errors
    /// When every port of the range is taken, or the lock files cannot be created.
    pub fn lease() -> Result<Self> {
        let span = usize::from(highest() - LOWEST);
        let start = rand::random_range(0..span);
        for step in 0..span {
            let offset = u16::try_from((start + step) % span)?;
            if let Some(port) = Self::try_lease(LOWEST + offset)? {
                return Ok(port);
            }
        }
        bail!("SET-UP: no free port between {LOWEST} and {}", highest())
    }

    fn try_lease(number: u16) -> Result<Option<Self>> {
        let Some(lock) = try_lease("ports", number)? else { return Ok(None) };
        // A trial bind detects programs that use the port without the lock: a real service, or a server still exiting.
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, number));
        Ok(TcpListener::bind(address).is_ok().then_some(Self { address, _lock: Some(lock) }))
    }

    /// A port on the address of a network namespace. No other test can bind it there, so it needs no lock.
    pub(crate) fn at(ip: IpAddr, number: u16) -> Self {
        Self { address: SocketAddr::from((ip, number)), _lock: None }
    }

    /// The number.
    pub fn number(&self) -> u16 {
        self.address.port()
    }

    /// `<ip>:<number>`.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

/// First port that is not handed out: the kernel's own range begins there.
fn highest() -> u16 {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let low = range.split_whitespace().next().and_then(|low| low.parse::<u16>().ok());
    low.filter(|low| *low > LOWEST + 1000).unwrap_or(OUTGOING).min(OUTGOING)
}

/// Locks `number` within a kind (e.g. `ports`) until the file is dropped. `None` if another process holds it.
pub(crate) fn try_lease(kind: &str, number: u16) -> Result<Option<File>> {
    // One folder per user: lock files of others cannot be opened.
    let user = rustix::process::getuid().as_raw();
    let folder = env::temp_dir().join(format!("election-testkit-{kind}-{user}"));
    fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let lock = File::options().create(true).append(true).open(folder.join(number.to_string()));
    let lock = lock.with_context(|| format!("cannot open a lock file in {}", folder.display()))?;
    Ok(lock.try_lock().is_ok().then_some(lock))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn leased_ports_are_distinct_and_can_be_bound() {
        let ports: Vec<Port> = (0..50).map(|_| Port::lease().unwrap()).collect();
        let numbers: HashSet<u16> = ports.iter().map(Port::number).collect();
        assert_eq!(numbers.len(), 50);
        for port in &ports {
            assert!(port.number() < OUTGOING);
            TcpListener::bind(port.address()).unwrap();
        }
    }

    #[test]
    fn a_port_is_leased_again_once_it_is_dropped_and_nobody_listens() {
        let port = Port::lease().unwrap();
        let (number, address) = (port.number(), port.address());
        assert!(Port::try_lease(number).unwrap().is_none());
        let listener = TcpListener::bind(address).unwrap();
        drop(port);
        assert!(Port::try_lease(number).unwrap().is_none());
        drop(listener);
        assert!(Port::try_lease(number).unwrap().is_some());
    }
}
