//! Runs a real ZooKeeper server or ensemble for a test.

#[cfg(feature = "zk")]
mod admin;
#[cfg(feature = "zk")]
mod expire_session;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};

#[cfg(feature = "zk")]
pub use admin::ZkAdmin;

use crate::{
    READY_WITHIN, ask, need,
    net::Host,
    ports::Port,
    probed_servers::{Probe, ProbedServers},
    server::{Extra, Launch, Servers},
    tls::Certificates,
    until,
};

/// The distribution's ZooKeeper jar, its logging jars, and the Netty jars that TLS needs but the manifest of
/// `zookeeper.jar` does not list.
const JARS: [&str; 5] = ["zookeeper", "log4j-1.2", "slf4j-log4j12", "netty-codec", "netty-resolver"];

/// JVM options for a fast start: a small heap, the serial garbage collector and only the first JIT tier. A test server
/// starts in 0.6 s instead of 1.5 s.
const TEST_JVM: &[&str] = &["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"];

/// See [`ZkOptions::measured`].
const USUAL_JVM: &[&str] = &["-Xmx1000m"];

/// Suppresses the log line per four-letter word, because the testkit polls with them.
const LOG4J: &str = "log4j.rootLogger=INFO, out
log4j.appender.out=org.apache.log4j.ConsoleAppender
log4j.appender.out.layout=org.apache.log4j.PatternLayout
log4j.appender.out.layout.ConversionPattern=%d{ISO8601} %-5p %c{1} - %m%n
log4j.logger.org.apache.zookeeper.server.NIOServerCnxn=WARN, out
log4j.additivity.org.apache.zookeeper.server.NIOServerCnxn=false
";

/// Options for starting a [`Zk`]. The default is one server of the current release with standard settings.
#[derive(Clone, Debug)]
#[must_use]
pub struct ZkOptions {
    hosts: Vec<Arc<Host>>,
    tick: Duration,
    init_limit: u32,
    sync_limit: u32,
    sasl: Option<(String, String)>,
    certificates: Option<Certificates>,
    extra: Extra,
    measured: bool,
    oldest: bool,
}

impl Default for ZkOptions {
    fn default() -> Self {
        Self {
            hosts: vec![Host::loopback()],
            tick: Duration::from_secs(2),
            init_limit: 10,
            sync_limit: 5,
            sasl: None,
            certificates: None,
            extra: Extra::default(),
            measured: false,
            oldest: false,
        }
    }
}

impl ZkOptions {
    /// Returns the options for one server with a 2 s tick, which allows session timeouts of 4 s or more.
    pub fn new() -> Self {
        Self::default()
    }

    /// Uses the distribution's ZooKeeper, even if [the current release](need::current_zookeeper) is available.
    pub fn oldest(self) -> Self {
        Self { oldest: true, ..self }
    }

    /// Runs an ensemble of `nodes` servers on the loopback interface.
    pub fn nodes(self, nodes: usize) -> Self {
        self.on(vec![Host::loopback(); nodes])
    }

    /// Runs an ensemble with one server on each host.
    pub fn on(self, hosts: Vec<Arc<Host>>) -> Self {
        Self { hosts, ..self }
    }

    /// Uses a 100 ms tick, which allows session timeouts from 200 ms to 2 s.
    pub fn fast(self) -> Self {
        // `initLimit` and `syncLimit`, in ticks. A follower needs far longer than a session to start, hence 100. It
        // must give up on a silent leader within the shortest session, or its clients lose their sessions, hence 2.
        self.tick(Duration::from_millis(100)).limits(100, 2)
    }

    /// Uses production JVM settings, for benchmarks: the default JIT compiler and garbage collector, and the heap size
    /// from ZooKeeper's scripts. The server starts more slowly, but is faster once it has warmed up.
    pub fn measured(self) -> Self {
        Self { measured: true, ..self }
    }

    /// Sets `tickTime`. The server grants session timeouts of 2 to 20 ticks.
    pub fn tick(self, tick: Duration) -> Self {
        Self { tick, ..self }
    }

    /// Sets `initLimit` and `syncLimit`: the number of ticks that a follower may take to join its leader, and the
    /// number of ticks that a follower may be out of contact with its leader.
    pub fn limits(self, init_limit: u32, sync_limit: u32) -> Self {
        Self { init_limit, sync_limit, ..self }
    }

    /// Requires SASL (DIGEST-MD5) with this name and password from every client.
    pub fn sasl_digest(self, user: impl Into<String>, password: impl Into<String>) -> Self {
        // From 3.9.6 on, ZooKeeper refuses DIGEST-MD5 unless `fips-mode` is off.
        Self { sasl: Some((user.into(), password.into())), ..self }
            .line("authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider")
            .line("enforce.auth.enabled=true\nenforce.auth.schemes=sasl\nfips-mode=false")
    }

    /// Rejects every request from a session that has not authenticated with the `digest` scheme. Any user name is
    /// accepted. To restrict a znode to one user, see [`ZkAdmin::protect`](admin::ZkAdmin::protect).
    pub fn enforce_digest(self) -> Self {
        self.line("enforce.auth.enabled=true\nenforce.auth.schemes=digest")
    }

    /// Opens a TLS port beside the plain one, and requires a client certificate on it.
    pub fn tls(self, certificates: &Certificates) -> Self {
        Self { certificates: Some(certificates.clone()), ..self }
    }

    /// Adds a line to every server's configuration file, such as `maxClientCnxns=2`.
    pub fn line(mut self, line: impl Into<String>) -> Self {
        self.extra.push(None, line);
        self
    }

    /// Adds a line to the configuration file of server `i`. If a setting appears twice, the last one wins.
    pub fn line_of(mut self, i: usize, line: impl Into<String>) -> Self {
        self.extra.push(Some(i), line);
        self
    }

    /// Returns the Java class path for a server with these options. `home` is the directory that contains
    /// `log4j.properties`.
    pub fn class_path(&self, home: &Path) -> String {
        let mut jars: Vec<PathBuf> = JARS.into_iter().filter_map(need::jar).collect();
        if !self.oldest {
            jars.splice(0..0, need::current_zookeeper().into_iter().flatten());
        }
        jars.push(home.to_owned());
        jars.iter().map(|jar| jar.display().to_string()).collect::<Vec<_>>().join(":")
    }

    /// Returns the length of a tick.
    pub fn tick_length(&self) -> Duration {
        self.tick
    }

    /// Returns the longest session timeout that a server with this tick grants.
    pub fn maximum_session(&self) -> Duration {
        self.tick * 20
    }
}

/// Returns whether only the distribution's ZooKeeper is installed, whose ensembles may need `accept_data_loss`.
pub fn may_be_refused() -> bool {
    need::current_zookeeper().is_none()
}

/// Running ZooKeeper servers, which are stopped on drop. Use the methods of [`ProbedServers`] to kill, pause and
/// restart them. Server `i` has the ZooKeeper ID `i + 1`.
#[derive(Debug, derive_more::Deref)]
pub struct Zk {
    #[deref]
    servers: ProbedServers,
    ports: Vec<Ports>,
    options: ZkOptions,
}

#[derive(Debug)]
struct Ports {
    secure: Port,
    quorum: Port,
    election: Port,
}

impl Zk {
    /// Starts one server with the default options.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub async fn single() -> Result<Self> {
        Self::start(ZkOptions::new()).await
    }

    /// Starts three servers with the default options.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub async fn three() -> Result<Self> {
        Self::start(ZkOptions::new().nodes(3)).await
    }

    /// Starts the servers and waits until each of them serves clients.
    ///
    /// # Errors
    /// If ZooKeeper or Java is not installed, if a server exits (the error includes its log), or if a server is not
    /// ready in time.
    pub async fn start(options: ZkOptions) -> Result<Self> {
        need::require(need::Tool::ZooKeeper)?;
        let ports = |host: &Arc<Host>| {
            Ok(Ports { secure: host.port(2281)?, quorum: host.port(2888)?, election: host.port(3888)? })
        };
        let ports = options.hosts.iter().map(ports).collect::<Result<Vec<_>>>()?;
        let servers = ProbedServers::new(Servers::new("zk-", &options.hosts, 2181)?);
        let mut zk = Self { servers, ports, options };
        for i in 0..zk.ports.len() {
            // A server without a quorum answers too, but has no mode.
            let probe = Probe { address: zk.address(i), request: "srvr", ready: "\nMode: " };
            zk.servers.start(zk.launch(i)?, probe)?;
        }
        zk.wait_ready().await?;
        Ok(zk)
    }

    /// Writes a server's configuration files and returns how to start it.
    fn launch(&self, i: usize) -> Result<Launch> {
        let home = self.folder().join(format!("n{i}"));
        let data = home.join("data");
        fs::create_dir_all(&data)?;
        fs::write(data.join("myid"), (i + 1).to_string())?;
        let config = home.join("zoo.cfg");
        fs::write(&config, self.configuration(i, &data))?;
        fs::write(home.join("log4j.properties"), LOG4J)?;

        let options = &self.options;
        let jvm = if options.measured { USUAL_JVM } else { TEST_JVM };
        let mut args: Vec<String> = jvm.iter().copied().map(str::to_owned).collect();
        if let Some((user, password)) = &options.sasl {
            let jaas = home.join("jaas.conf");
            let module = "org.apache.zookeeper.server.auth.DigestLoginModule";
            fs::write(
                &jaas,
                format!("Server {{\n  {module} required\n  user_{user}=\"{password}\";\n}};\n"),
            )?;
            args.push(format!("-Djava.security.auth.login.config={}", jaas.display()));
        }
        if options.certificates.is_some() {
            // Only the Netty connection factory supports TLS. Without TLS, keep the lighter default factory.
            let factory = "org.apache.zookeeper.server.NettyServerCnxnFactory";
            args.push(format!("-Dzookeeper.serverCnxnFactory={factory}"));
        }
        let main = "org.apache.zookeeper.server.quorum.QuorumPeerMain";
        args.extend([
            "-cp".to_owned(),
            options.class_path(&home),
            main.to_owned(),
            config.display().to_string(),
        ]);
        Ok(Launch {
            name: format!("zookeeper-{i}"),
            program: PathBuf::from("java"),
            args,
            env: Vec::new(),
            log: self.folder().join(format!("n{i}.log")),
            host: options.hosts[i].clone(),
        })
    }

    fn configuration(&self, i: usize, data: &Path) -> String {
        let (options, own) = (&self.options, &self.ports[i]);
        let mut lines = vec![
            format!("tickTime={}", options.tick.as_millis()),
            format!("initLimit={}", options.init_limit),
            format!("syncLimit={}", options.sync_limit),
            format!("dataDir={}", data.display()),
            format!("clientPortAddress={}", self.address(i).ip()),
            format!("clientPort={}", self.address(i).port()),
            "4lw.commands.whitelist=*".to_owned(),
            // Every client of a test comes from one address.
            "maxClientCnxns=0".to_owned(),
            "admin.enableServer=false".to_owned(),
        ];
        if self.ports.len() > 1 {
            let server = |(i, ports): (usize, &Ports)| {
                format!("server.{}={}:{}", i + 1, ports.quorum.address(), ports.election.number())
            };
            lines.extend(self.ports.iter().enumerate().map(server));
        }
        if let Some(certificates) = &options.certificates {
            lines.push(format!("secureClientPortAddress={}", own.secure.address().ip()));
            lines.push(format!("secureClientPort={}", own.secure.number()));
            lines.push(format!("ssl.keyStore.location={}", certificates.server_store().display()));
            lines.push(format!("ssl.trustStore.location={}", certificates.authority().display()));
            lines.push("ssl.clientAuth=need".to_owned());
        }
        lines.extend(options.extra.of(i));
        lines.join("\n") + "\n"
    }

    /// Returns the addresses of the TLS ports. The ports are open only if [`ZkOptions::tls`] was set.
    pub fn secure_endpoints(&self) -> Vec<String> {
        self.ports.iter().map(|ports| ports.secure.address().to_string()).collect()
    }

    /// Returns the options that the servers were started with.
    pub fn options(&self) -> &ZkOptions {
        &self.options
    }

    /// Returns the index of the ensemble's leader, or of the standalone server.
    ///
    /// # Errors
    /// When no server says that it leads within a minute.
    pub async fn leader(&self) -> Result<usize> {
        until("a leader among the ZooKeeper servers", READY_WITHIN, || async {
            for i in (0..self.nodes()).filter(|i| self.node(*i).can_answer()) {
                if self.mode(i).await.is_ok_and(|mode| mode == "leader" || mode == "standalone") {
                    return Ok(Some(i));
                }
            }
            Ok(None)
        })
        .await
    }

    /// Returns the response of server `i` to a four-letter word such as `mntr` or `cons`.
    ///
    /// # Errors
    /// If the server does not respond.
    pub async fn four_letter_word(&self, i: usize, word: &str) -> Result<String> {
        ask(self.address(i), word).await
    }

    async fn mode(&self, i: usize) -> Result<String> {
        let answer = self.four_letter_word(i, "srvr").await?;
        let mode = answer.lines().find_map(|line| line.strip_prefix("Mode: "));
        Ok(mode.context("the server is not serving")?.to_owned())
    }
}
