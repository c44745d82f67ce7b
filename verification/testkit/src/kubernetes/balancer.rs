//! [`Balancer`]: a load balancer in front of several API servers.

use std::time::Duration;

use anyhow::Result;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::timeout,
};

use crate::ports::Port;

/// After this long without an answer, the next server is tried.
const CONNECT_WITHIN: Duration = Duration::from_millis(500);

/// A TCP load balancer without health checks: connections go to the servers in turn, but not to one that does not accept
/// them. It runs on the runtime that made it, until it is dropped.
#[derive(Debug)]
pub struct Balancer {
    _task: JoinSet<()>,
    port: Port,
}

impl Balancer {
    /// Listens on loopback.
    ///
    /// # Errors
    /// When no port is free.
    pub async fn to(servers: &[String]) -> Result<Self> {
        let port = Port::lease()?;
        let (listener, mut servers) = (TcpListener::bind(port.address()).await?, servers.to_vec());
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(forward(client, servers.clone()));
                servers.rotate_left(1);
            }
        });
        Ok(Self { _task: task, port })
    }

    /// Its address, as `<ip>:<port>`.
    pub fn endpoint(&self) -> String {
        self.port.address().to_string()
    }
}

async fn forward(mut client: TcpStream, servers: Vec<String>) {
    for server in servers {
        if let Ok(Ok(mut server)) = timeout(CONNECT_WITHIN, TcpStream::connect(server)).await {
            let _ = client.set_nodelay(true).and(server.set_nodelay(true));
            let _ = copy_bidirectional(&mut client, &mut server).await;
            return;
        }
    }
}
