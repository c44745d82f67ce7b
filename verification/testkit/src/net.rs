//! A virtual network for one test, with fault injection between its hosts. Each host is a network namespace,
//! and all hosts are attached to one bridge.
//!
//! The namespaces are unnamed. Each is held open by a child process that dies with the test process. When a
//! namespace's last process exits, the kernel removes the namespace with its links, addresses and firewall
//! rules, so a killed test leaves nothing behind. This requires root: see
//! [`Tool::Namespaces`](crate::need::Tool::Namespaces).
//!
//! ```no_run
//! # fn demo() -> anyhow::Result<()> {
//! use testkit::net::{Net, NetworkFault, Packets, Rule};
//!
//! let net = Net::new()?;
//! let (server, client) = (net.host("server")?, net.host("client")?);
//! // One way: what the client sends is lost, what the server sends arrives.
//! let fault = NetworkFault::begin([Rule::new(&client, &server, Packets::Dropped)])?;
//! assert!(fault.end()? > 0, "the fault hit nothing");
//! # Ok(())
//! # }
//! ```

use std::{
    collections::BTreeMap,
    fmt,
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering},
    },
    thread,
};

use anyhow::{Context, Result, bail, ensure};

use crate::{
    need,
    ports::{Port, try_lease},
    process::{self, Process},
    proxy::ProxyThread,
};

/// The last byte of this process's address on the bridge, and of the first host's. Hosts go up to 254.
const CONTROL: u8 = 1;
const FIRST_HOST: u8 = 10;

/// 198.18.0.0/15 is reserved for network tests (RFC 2544) and holds 512 /24 subnets. For IPv6 we use the same number of
/// subnets from 2001:2::/48 (RFC 5180).
const SUBNETS: u16 = 512;

/// The script of the child that holds a namespace open. It prints `held` once it is inside the new namespace; entering
/// through its pid any earlier would enter this process's own namespace.
const HOLD: &str = r#""$0" link set lo up && echo held && exec sleep infinity"#;

/// A bridge to which hosts are added. This process has a link to it, outside all faults: an administrator's client
/// reaches every host, also those that are cut off from each other.
#[derive(Debug)]
pub struct Net {
    bridge: Namespace,
    subnet: Subnet,
    next: AtomicU8,
}

impl Net {
    /// A bridge without hosts. The hosts will have IPv4 addresses.
    ///
    /// # Errors
    /// If namespaces are not allowed, or `ip` is missing.
    pub fn new() -> Result<Self> {
        Self::of(Family::V4)
    }

    /// The same with addresses of that family.
    ///
    /// # Errors
    /// As [`new`](Self::new); also when the machine has no IPv6.
    pub fn of(family: Family) -> Result<Self> {
        need::require(if family == Family::V6 { need::Tool::Ipv6 } else { need::Tool::Namespaces })?;
        let bridge = Namespace::new()?;
        bridge.ip("link add br0 type bridge\nlink set br0 up\n")?;
        let subnet = Subnet::lease(family, |subnet| {
            // Creating the link fails if a dying namespace still has one of this name; another subnet is then tried.
            let (link, bridge) = (subnet.link(), bridge.id().to_string());
            let link =
                ["link", "add", &link, "type", "veth", "peer", "name", "control", "netns", bridge.as_str()];
            run(Command::new(tool("ip")?).args(link), "").map(drop)
        })?;
        bridge.ip("link set control master br0\nlink set control up\n")?;
        let link = subnet.link();
        if family == Family::V6 {
            // Containers often start with IPv6 disabled. If this fails, assigning the address fails with a clear error.
            let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{link}/disable_ipv6"), "0");
        }
        let up = format!("{}\nlink set {link} up\n", subnet.assign(CONTROL, &link));
        run(Command::new(tool("ip")?).args(["-batch", "-"]), &up)?;
        Ok(Self { bridge, subnet, next: AtomicU8::new(FIRST_HOST) })
    }

    /// A new host on the bridge.
    ///
    /// # Errors
    /// When the bridge is full, or the kernel refuses.
    pub fn host(&self, name: &str) -> Result<Arc<Host>> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        ensure!((FIRST_HOST..=254).contains(&number), "the subnet is full: make another Net");
        let namespace = Namespace::new().with_context(|| format!("cannot make the host {name}"))?;
        self.bridge.ip(&format!(
            "link add port{number} type veth peer name eth0 netns {}\n\
             link set port{number} master br0\nlink set port{number} up\n",
            namespace.id()
        ))?;
        namespace.ip(&format!("{}\nlink set eth0 up\n", self.subnet.assign(number, "eth0")))?;
        let address = self.subnet.address(number);
        Ok(Arc::new(Host {
            name: name.to_owned(),
            address,
            namespace: Some(namespace),
            has_own_memory: false.into(),
        }))
    }

    /// Several hosts: `<prefix>-0`, `<prefix>-1`, ….
    ///
    /// # Errors
    /// As [`host`](Self::host).
    pub fn hosts(&self, prefix: &str, count: usize) -> Result<Vec<Arc<Host>>> {
        (0..count).map(|i| self.host(&format!("{prefix}-{i}"))).collect()
    }

    /// The name of the link between this process and the bridge, in our own namespace.
    pub fn link(&self) -> String {
        self.subnet.link()
    }
}

/// Where servers and clients run: this machine's loopback, or a namespace with an address on the bridge of a [`Net`].
#[derive(derive_more::Display)]
#[display("{name}")]
pub struct Host {
    name: String,
    address: IpAddr,
    namespace: Option<Namespace>,
    has_own_memory: AtomicBool,
}

impl Host {
    /// This machine's loopback, on ports that no other test takes.
    pub fn loopback() -> Arc<Self> {
        Arc::new(Self {
            name: "loopback".into(),
            address: Ipv4Addr::LOCALHOST.into(),
            namespace: None,
            has_own_memory: false.into(),
        })
    }

    /// Its short name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its address.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// A port for a server: `usual` in a namespace, where nothing else can have taken it; a free one on loopback.
    ///
    /// # Errors
    /// When loopback has none left.
    pub fn port(&self, usual: u16) -> Result<Port> {
        if self.namespace.is_some() { Ok(Port::at(self.address, usual)) } else { Port::lease() }
    }

    /// Wraps a command to run on this host, in the directory `/`. Its program must be an absolute path or in `PATH`.
    pub fn command(&self, mut command: Command) -> Command {
        if self.has_own_memory.load(Ordering::Relaxed) {
            command.env(process::LOCK_DIR, "/dev/shm");
        }
        match &self.namespace {
            Some(namespace) => namespace.command(&command),
            None => command,
        }
    }

    /// Runs one of the machine's tools on this host and returns what it prints.
    ///
    /// # Errors
    /// When it fails; the message has its output.
    pub fn run(&self, program: &str, args: &[&str]) -> Result<String> {
        self.feed(program, args, "")
    }

    fn feed(&self, program: &str, args: &[&str], input: &str) -> Result<String> {
        let mut command = Command::new(tool(program)?);
        command.args(args);
        run(&mut self.command(command), input)
    }

    /// A thread for proxies on this host's network.
    ///
    /// # Errors
    /// If the namespace cannot be entered.
    pub fn proxy_thread(&self) -> Result<ProxyThread> {
        let namespace = self.namespace.as_ref().map(|namespace| format!("/proc/{}/ns/net", namespace.id()));
        namespace.map_or_else(ProxyThread::shared, |namespace| ProxyThread::inside(Path::new(&namespace)))
    }

    /// Mounts a disk of that many mebibytes at `folder`, which only processes of this host see. It lasts until the host
    /// ends.
    ///
    /// # Errors
    /// When `folder` does not exist or nothing can be mounted.
    pub fn mount_disk(&self, folder: &Path, mebibytes: u32) -> Result<()> {
        ensure!(self.namespace.is_some(), "a disk needs a host with its own namespace");
        let (options, folder) = (format!("size={mebibytes}m"), folder.display().to_string());
        self.run("mount", &["-t", "tmpfs", "-o", &options, "testkit", &folder]).map(drop)
    }

    /// Gives the host a `/dev/shm` of its own, because a killed process leaves libfaketime's state there, and turns lock
    /// files on for its processes. The tests' folders in `/dev/shm` stay shared.
    ///
    /// # Errors
    /// If the host has no namespace of its own, or a mount fails.
    pub fn unshare_memory(&self) -> Result<()> {
        ensure!(self.namespace.is_some(), "its own /dev/shm needs a host with its own namespace");
        // The shell's working directory stays in the file system that is covered.
        let script = r#"cd /dev/shm
            mount -t tmpfs -o size=1m testkit /dev/shm
            for folder in */; do
                [ -d "$folder" ] && [ "$folder" != election-0/ ] || continue
                mkdir "/dev/shm/$folder"
                mount --no-canonicalize --rbind "./$folder" "/dev/shm/$folder" || [ ! -d "$folder" ]
            done"#;
        self.has_own_memory.store(true, Ordering::Relaxed);
        self.run("sh", &["-ec", script]).map(drop)
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, self.address)
    }
}

/// What a [`Rule`] does to packets.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Packets {
    /// All are dropped.
    Dropped,
    /// This percentage is dropped.
    Lossy(u8),
    /// Their senders get TCP resets: open connections end, new ones are refused.
    Reset,
    /// Their senders get ICMP "administratively prohibited": new connections fail (over IPv6 with a permission error),
    /// and open ones keep retransmitting.
    Prohibited,
}

/// What happens to the packets that one host sends to another. The opposite direction needs its own rule.
#[derive(Clone, Debug)]
pub struct Rule {
    from: Arc<Host>,
    to: Arc<Host>,
    packets: Packets,
}

impl Rule {
    /// For packets from `from` to `to`.
    pub fn new(from: &Arc<Host>, to: &Arc<Host>, packets: Packets) -> Self {
        Self { from: from.clone(), to: to.clone(), packets }
    }

    /// Both ways.
    pub fn between(one: &Arc<Host>, other: &Arc<Host>, packets: Packets) -> [Self; 2] {
        [Self::new(one, other, packets), Self::new(other, one, packets)]
    }

    /// Both ways between `one` and each of `others`, except itself.
    pub fn around(one: &Arc<Host>, others: &[Arc<Host>], packets: Packets) -> Vec<Self> {
        let others = others.iter().filter(|other| other.address() != one.address());
        others.flat_map(|other| Self::between(one, other, packets)).collect()
    }

    fn line(&self, chain: &str) -> String {
        let from = self.from.address();
        let what = match self.packets {
            Packets::Dropped => "-j DROP".to_owned(),
            Packets::Lossy(percent) => {
                let probability = f64::from(percent) / 100.0;
                format!("-m statistic --mode random --probability {probability:.2} -j DROP")
            }
            Packets::Reset => "-p tcp -j REJECT --reject-with tcp-reset".to_owned(),
            Packets::Prohibited => {
                let family = if from.is_ipv6() { "icmp6-adm" } else { "icmp-admin" };
                format!("-p tcp -j REJECT --reject-with {family}-prohibited")
            }
        };
        format!("-A {chain} -s {from} {what}\n")
    }
}

/// A set of firewall rules, active until ended and independent of other faults' rules.
#[derive(Debug)]
#[must_use = "it lasts until it is ended"]
pub struct NetworkFault {
    /// An iptables chain of that name on each host concerned.
    chain: String,
    hosts: Vec<Arc<Host>>,
}

impl NetworkFault {
    /// Installs the rules: atomically on each host, and within milliseconds across hosts.
    ///
    /// # Errors
    /// When a percentage is above 100, or the kernel lacks what a rule needs.
    pub fn begin(rules: impl IntoIterator<Item = Rule>) -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let chain = format!("fault{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let mut by_host = BTreeMap::new();
        for rule in rules {
            if let Packets::Lossy(percent) = rule.packets {
                ensure!(percent <= 100, "a loss of {percent} %: give at most 100");
            }
            let (_, lines) =
                by_host.entry(rule.to.address()).or_insert_with(|| (rule.to.clone(), String::new()));
            lines.push_str(&rule.line(&chain));
        }
        let fault = Self { chain, hosts: by_host.values().map(|(host, _)| host.clone()).collect() };
        let chain = &fault.chain;
        let begin = |lines: &str| format!("*filter\n-N {chain}\n{lines}-I INPUT -j {chain}\nCOMMIT\n");
        restore(by_host.values().map(|(host, lines)| (host, begin(lines))))?;
        Ok(fault)
    }

    /// How many packets it has hit so far.
    ///
    /// # Errors
    /// When a host's rules cannot be read.
    pub fn hits(&self) -> Result<u64> {
        let mut hits = 0;
        for host in &self.hosts {
            // Lines such as `[12:720] -A fault3 -s 198.18.0.10/32 -j DROP`.
            let rules = host.run(&iptables(host, "save"), &["-c", "-t", "filter"])?;
            let ours = format!("-A {} ", self.chain);
            for line in rules.lines().filter(|line| line.contains(&ours)) {
                let count = line.strip_prefix('[').and_then(|line| line.split(':').next());
                hits +=
                    count.and_then(|count| count.parse::<u64>().ok()).context("a rule without a count")?;
            }
        }
        Ok(hits)
    }

    /// Removes the rules and returns how many packets they hit.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn end(self) -> Result<u64> {
        let (hits, chain) = (self.hits()?, &self.chain);
        let end = format!("*filter\n-D INPUT -j {chain}\n-F {chain}\n-X {chain}\nCOMMIT\n");
        restore(self.hosts.iter().map(|host| (host, end.clone())))?;
        Ok(hits)
    }
}

fn iptables(host: &Host, what: &str) -> String {
    format!("{}-{what}", if host.address().is_ipv6() { "ip6tables" } else { "iptables" })
}

/// Applies the tables on all hosts in parallel, so that a partition begins everywhere at nearly the same time.
fn restore<'a>(tables: impl Iterator<Item = (&'a Arc<Host>, String)>) -> Result<()> {
    thread::scope(|scope| {
        let restore = |(host, table): (&'a Arc<Host>, String)| {
            scope.spawn(move || host.feed(&iptables(host, "restore"), &["--noflush", "--wait"], &table))
        };
        let threads: Vec<_> = tables.map(restore).collect();
        threads.into_iter().try_for_each(|thread| match thread.join() {
            Ok(result) => result.map(drop),
            Err(panic) => std::panic::resume_unwind(panic),
        })
    })
}

/// A network namespace, and a mount namespace beside it. It lives as long as the child that holds it, or another process
/// inside.
#[derive(Debug)]
struct Namespace {
    holder: Process,
}

impl Namespace {
    fn new() -> Result<Self> {
        let mut command = Command::new("unshare");
        // `unshare` makes the mounts private, so a host's disk is invisible elsewhere.
        command.args(["--net", "--mount", "--", "sh", "-c", HOLD]).arg(tool("ip")?);
        let holder = Process::start(&command, |command| {
            command.stdin(Stdio::null()).stdout(Stdio::piped());
        })?;
        let output = holder.take(|child| child.stdout.take()).context("the stream is not piped")?;
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line)?;
        ensure!(
            line.trim() == "held",
            "no network namespace: see the output of `unshare --net --mount` above"
        );
        Ok(Self { holder })
    }

    fn id(&self) -> u32 {
        self.holder.id()
    }

    fn command(&self, command: &Command) -> Command {
        let mut wrapped = Command::new("nsenter");
        wrapped.arg(format!("--net=/proc/{}/ns/net", self.id()));
        wrapped.arg(format!("--mount=/proc/{}/ns/mnt", self.id()));
        process::append(wrapped.arg("--"), command);
        wrapped
    }

    fn ip(&self, batch: &str) -> Result<()> {
        let mut command = Command::new(tool("ip")?);
        run(&mut self.command(command.args(["-batch", "-"])), batch).map(drop)
    }
}

fn run(command: &mut Command, input: &str) -> Result<String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
    child.stdin.take().context("the stream is not piped")?.write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        bail!("{command:?} failed ({}): {}\nits input:\n{input}", output.status, errors.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The tool's full path. A user's `PATH` often lacks the `sbin` directories.
fn tool(program: &str) -> Result<PathBuf> {
    need::on_path(program).with_context(|| format!("there is no {program}: cargo xtask setup installs it"))
}

/// The kind of addresses that hosts have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Family {
    /// IPv4.
    #[default]
    V4,
    /// IPv6 only.
    V6,
}

/// A /24, or a /64, that belongs to this process until the value is dropped.
#[derive(Debug)]
struct Subnet {
    number: u16,
    family: Family,
    /// Holds the lock; never read.
    _lock: File,
}

impl Subnet {
    /// Reserves, with a file lock, a free subnet for which `take` succeeds.
    fn lease(family: Family, mut take: impl FnMut(&Self) -> Result<()>) -> Result<Self> {
        let start = rand::random_range(0..SUBNETS);
        for step in 0..SUBNETS {
            let number = (start + step) % SUBNETS;
            let Some(lock) = try_lease("subnets", number)? else { continue };
            let subnet = Self { number, family, _lock: lock };
            if take(&subnet).is_ok() {
                return Ok(subnet);
            }
        }
        bail!("SET-UP: all {SUBNETS} subnets of the tests are taken: end the tests that hold them")
    }

    /// The name of the link between the bridge and this process; at most 15 bytes.
    fn link(&self) -> String {
        format!("testkit{}", self.number)
    }

    fn address(&self, host: u8) -> IpAddr {
        let [high, low] = self.number.to_be_bytes();
        match self.family {
            Family::V4 => Ipv4Addr::new(198, 18 + high, low, host).into(),
            Family::V6 => Ipv6Addr::new(0x2001, 2, 0, self.number, 0, 0, 0, host.into()).into(),
        }
    }

    /// The `ip` command that assigns an address, skipping duplicate address detection, which takes a second.
    fn assign(&self, host: u8, link: &str) -> String {
        let (length, at_once) = if self.family == Family::V4 { (24, "") } else { (64, " nodad") };
        format!("addr add {}/{length} dev {link}{at_once}", self.address(host))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_are_distinct_and_one_in_use_is_passed_over() {
        let one = Subnet::lease(Family::V4, |_| Ok(())).unwrap();
        let mut tried = Vec::new();
        let other = Subnet::lease(Family::V6, |subnet| {
            tried.push(subnet.number);
            ensure!(tried.len() > 1, "in use");
            Ok(())
        });
        let other = other.unwrap();
        assert!(tried.len() == 2 && tried[0] != other.number && !tried.contains(&one.number));
        let IpAddr::V4(address) = one.address(7) else { panic!("{one:?}") };
        assert!(matches!(address.octets(), [198, 18 | 19, _, 7]));
        let expected = format!("2001:2:0:{:x}:0:0:0:7", other.number);
        assert_eq!(other.address(7), expected.parse::<IpAddr>().unwrap());
    }
}
