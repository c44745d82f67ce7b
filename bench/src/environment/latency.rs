//! [`Latency`]: simulates a network by putting a delaying proxy in front of each server port.

use std::time::Duration;

use anyhow::Result;
use testkit::{
    etcd::EtcdOptions,
    ports::Port,
    proxy::{Direction, Proxy},
    zk::ZkOptions,
};

/// The delay in each direction. tokio's timer fires about 1 ms late, so a round trip takes 10 ms.
const ONE_WAY: Duration = Duration::from_millis(4);

/// The delaying proxies of one cluster, and the ports that the servers listen on behind them. If `enabled` is
/// false, there are no proxies, and the servers advertise their real addresses.
pub(super) struct Latency {
    enabled: bool,
    proxies: Vec<Proxy>,
    ports: Vec<Port>,
}

impl Latency {
    pub(super) fn new(enabled: bool) -> Self {
        Self { enabled, proxies: Vec::new(), ports: Vec::new() }
    }

    /// Puts a delaying proxy in front of each server, and returns the proxies' addresses. If latency is
    /// disabled, returns `servers` unchanged.
    pub(super) async fn advertise(&mut self, mut servers: Vec<String>) -> Result<Vec<String>> {
        for server in servers.iter_mut().filter(|_| self.enabled) {
            let proxy = Proxy::to(server).await?;
            proxy.delay(Direction::ToServer, ONE_WAY);
            proxy.delay(Direction::ToClient, ONE_WAY);
            *server = proxy.endpoint();
            self.proxies.push(proxy);
        }
        Ok(servers)
    }

    /// Returns a new address for a server to listen on, and the delayed address to advertise instead.
    async fn listener(&mut self) -> Result<(String, String)> {
        let port = Port::lease()?;
        let listen = port.address().to_string();
        self.ports.push(port);
        Ok((listen.clone(), self.advertise(vec![listen]).await?.remove(0)))
    }

    /// Configures an etcd cluster whose servers reach each other through the proxies.
    pub(super) async fn etcd(&mut self, mut options: EtcdOptions, servers: usize) -> Result<EtcdOptions> {
        let mut cluster = Vec::new();
        for i in 0..servers {
            let (listen, advertised) = self.listener().await?;
            options = options.flag_of(i, format!("--listen-peer-urls=http://{listen}"));
            options = options.flag_of(i, format!("--initial-advertise-peer-urls=http://{advertised}"));
            cluster.push(format!("n{i}=http://{advertised}"));
        }
        Ok(options.nodes(servers).flag(format!("--initial-cluster={}", cluster.join(","))))
    }

    /// Configures a ZooKeeper ensemble whose servers reach each other through the proxies. A server listens
    /// on the addresses in its own `server.N` line. That line therefore has the real addresses in the
    /// server's own configuration, and the proxies' addresses in all other configurations.
    pub(super) async fn zk(&mut self, mut options: ZkOptions, servers: usize) -> Result<ZkOptions> {
        // A standalone server must not have a `server.N` line.
        for i in (0..servers).filter(|_| servers > 1) {
            let (quorum, election) = (self.listener().await?, self.listener().await?);
            let line = |quorum, election: &str| {
                format!("server.{}={quorum}{}", i + 1, election.replace("127.0.0.1", ""))
            };
            options = options.line(line(quorum.1, &election.1)).line_of(i, line(quorum.0, &election.0));
        }
        Ok(options.nodes(servers))
    }
}
