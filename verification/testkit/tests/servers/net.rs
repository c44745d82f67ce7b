//! Tests the testkit's virtual network of namespaces, and its fault injection.

use std::{
    env, fs,
    io::{BufRead, BufReader, Read, Write},
    net::{Ipv4Addr, Ipv6Addr, TcpListener},
    path::Path,
    process::{Command, Stdio},
    sync::Arc,
    thread,
    time::Duration,
};

use testkit::{
    need::{self, Tool},
    net::{Family, Host, Net, NetworkFault, Packets, Rule},
    process::Process,
    until,
};

/// Selects the role that this binary plays when a test runs it as a child process.
const ROLE: &str = "TESTKIT_ROLE";

const PORT: u16 = 7777;

const SOON: Duration = Duration::from_secs(20);

/// The outcome of a call. Lost packets are retransmitted after a second, so a call can survive 50 % loss.
#[derive(Debug, PartialEq)]
enum Call {
    Answered,
    Refused,
    Unanswered,
}

/// The process that [`play`] starts. It either listens on a host, or creates hosts and waits to be killed.
#[test]
#[ignore = "the entry point of a child process"]
fn role() {
    match env::var(ROLE).as_deref() {
        Ok("listener") => listen(),
        Ok("victim") => be_killed(),
        other => panic!("unknown role: {other:?}"),
    }
}

fn listen() {
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT));
    let listener = listener.or_else(|_| TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))).unwrap();
    println!("listening");
    for stream in listener.incoming() {
        let mut stream = stream.unwrap();
        thread::spawn(move || {
            let mut bytes = [0; 5];
            let _ = stream.read_exact(&mut bytes).and_then(|()| stream.write_all(&bytes));
        });
    }
}

fn be_killed() {
    let net = Net::new().unwrap();
    let hosts = net.hosts("host", 3).unwrap();
    let _fault = NetworkFault::begin(Rule::around(&hosts[0], &hosts, Packets::Dropped)).unwrap();
    let mut sleep = Command::new("sleep");
    sleep.arg("1000");
    let _child = Process::start(&hosts[1].command(sleep), |_| {}).unwrap();
    let spaces: Vec<String> =
        hosts.iter().map(|host| host.run("readlink", &["/proc/self/ns/net"]).unwrap()).collect();
    println!("left {} {}", net.link(), spaces.iter().map(|space| space.trim()).collect::<Vec<_>>().join(" "));
    loop {
        thread::park();
    }
}

fn play(role: &str, on: Option<&Host>) -> (Process, impl BufRead) {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", "net::role", "--ignored", "--nocapture"]).env(ROLE, role);
    if let Some(host) = on {
        command = host.command(command);
    }
    let process = Process::start(&command, |command| {
        command.stdout(Stdio::piped());
    })
    .unwrap();
    let output = BufReader::new(process.take(|child| child.stdout.take()).unwrap());
    (process, output)
}

/// Starts an echo server on `host`, and waits until it is listening.
fn listener(host: &Host) -> Process {
    let (process, output) = play("listener", Some(host));
    assert!(output.lines().map_while(Result::ok).any(|line| line.ends_with("listening")));
    process
}

/// Sends a ping from one host to the other and waits up to `patience` seconds for the echo.
fn call(from: &Host, to: &Host, patience: u32) -> Call {
    let talk = format!(
        "exec 3<>/dev/tcp/{}/{PORT} || exit 7; echo ping >&3; read -r word <&3; [ \"$word\" = ping ]",
        to.address()
    );
    let mut command = Command::new("timeout");
    command.args([&patience.to_string(), "bash", "-c", &talk]);
    let status = from.command(command).stderr(Stdio::null()).status().unwrap();
    match status.code() {
        Some(0) => Call::Answered,
        Some(124) => Call::Unanswered,
        _ => Call::Refused,
    }
}

fn two_hosts() -> (Net, Arc<Host>, Arc<Host>) {
    two_hosts_of(Family::V4)
}

fn two_hosts_of(family: Family) -> (Net, Arc<Host>, Arc<Host>) {
    let net = Net::of(family).unwrap();
    let a = net.host("a").unwrap();
    let b = net.host("b").unwrap();
    (net, a, b)
}

#[test]
fn hosts_talk_until_a_fault_begins_and_again_afterwards() {
    packets_are_lost_and_refused(Family::V4);
}

#[test]
fn faults_also_work_over_ipv6() {
    packets_are_lost_and_refused(Family::V6);
}

fn packets_are_lost_and_refused(family: Family) {
    let (_net, a, b) = two_hosts_of(family);
    let _b = listener(&b);
    assert_eq!(call(&a, &b, 10), Call::Answered);

    // Drop packets in one direction only, so that the rejections below can reach the caller.
    let lost = NetworkFault::begin([Rule::new(&a, &b, Packets::Dropped)]).unwrap();
    assert_eq!(call(&a, &b, 1), Call::Unanswered);
    for packets in [Packets::Reset, Packets::Prohibited] {
        let refused = NetworkFault::begin([Rule::new(&a, &b, packets)]).unwrap();
        assert_eq!(call(&a, &b, 10), Call::Refused);
        assert!(refused.end().unwrap() > 0);
    }
    assert_eq!(call(&a, &b, 1), Call::Unanswered, "the other fault goes on");
    assert!(lost.end().unwrap() > 0);
    assert_eq!(call(&a, &b, 10), Call::Answered);
}

#[test]
fn a_one_way_fault_drops_one_direction_only() {
    let (_net, a, b) = two_hosts();
    let (_a, _b) = (listener(&a), listener(&b));
    let fault = NetworkFault::begin([Rule::new(&a, &b, Packets::Dropped)]).unwrap();
    assert_eq!(call(&a, &b, 1), Call::Unanswered);
    // The rule drops one SYN, and perhaps its retransmission after a second.
    assert!((1..=2).contains(&fault.hits().unwrap()));
    assert_eq!(call(&b, &a, 1), Call::Unanswered, "the answer to the attempt goes the way that is cut");
    assert!(fault.end().unwrap() > 1);
}

#[test]
fn a_lossy_link_loses_some_and_carries_some() {
    let (_net, a, b) = two_hosts();
    let _b = listener(&b);
    let fault = NetworkFault::begin(Rule::between(&a, &b, Packets::Lossy(50))).unwrap();
    let answered = thread::scope(|scope| {
        let calls: Vec<_> = (0..8).map(|_| scope.spawn(|| call(&a, &b, 10))).collect();
        calls.into_iter().filter_map(|call| call.join().ok()).filter(|call| *call == Call::Answered).count()
    });
    assert!(answered > 0, "nothing came through");
    assert!(fault.end().unwrap() > 0, "nothing was lost");
    assert!(NetworkFault::begin([Rule::new(&a, &b, Packets::Lossy(101))]).is_err());
}

#[test]
fn a_disk_is_seen_by_its_host_alone_and_fills_up() {
    let (_net, a, b) = two_hosts();
    let folder = testkit::WorkDir::new("disk-").unwrap();
    a.mount_disk(folder.path(), 1).unwrap();
    let file = folder.path().join("file");
    let write = |host: &Host, size: &str| host.run("fallocate", &["-l", size, &file.display().to_string()]);
    write(&a, "1KiB").unwrap();
    assert!(!file.exists(), "the mount got out");
    assert!(b.run("cat", &[&file.display().to_string()]).is_err(), "another host sees it");
    let full = write(&a, "2MiB").unwrap_err();
    assert!(full.to_string().contains("No space left"), "{full}");
}

#[tokio::test]
async fn a_killed_test_process_leaves_no_link_and_no_namespace() {
    need::require(Tool::Namespaces).unwrap();
    let (victim, output) = play("victim", None);
    let left = output.lines().map_while(Result::ok).find_map(|line| {
        let (_, left) = line.split_once("left ")?;
        Some(left.split(' ').map(str::to_owned).collect::<Vec<_>>())
    });
    let left = left.expect("the victim tells what it made");
    let (link, spaces) = left.split_first().unwrap();
    let link = Path::new("/sys/class/net").join(link);
    assert!(link.exists());
    assert!(spaces.iter().all(|space| is_inhabited(space)), "{spaces:?}");
    victim.kill().unwrap();
    let gone = || async {
        let gone = !link.exists() && !spaces.iter().any(|space| is_inhabited(space));
        Ok(gone.then_some(()))
    };
    until("the end of the link and of all processes", SOON, gone).await.unwrap();
}

/// Returns whether any process is in the network namespace `space`. An unnamed namespace without processes no longer
/// exists.
fn is_inhabited(space: &str) -> bool {
    let processes = fs::read_dir("/proc").unwrap().flatten();
    processes
        .filter_map(|process| fs::read_link(process.path().join("ns/net")).ok())
        .any(|other| other.as_os_str() == space)
}
