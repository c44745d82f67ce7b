//! Tests that everything the testkit starts stops when the test process exits, even if that process is
//! killed.

use std::{
    env, fs,
    io::{BufRead, BufReader},
    path::PathBuf,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use testkit::{WorkDir, process::Process, until};

const SOON: Duration = Duration::from_secs(20);

fn sleeper() -> Process {
    let mut command = Command::new("sleep");
    command.arg("1000");
    Process::start(&command, |_| {}).unwrap()
}

/// False for a zombie too: not every container has an init that reaps.
fn lives(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
}

/// The process that [`a_killed_test_process_leaves_nothing`] kills.
#[test]
#[ignore = "the entry point of a child process"]
fn victim() {
    // Started by a thread that ends at once: the death signal must follow the process, not the thread.
    let child = thread::spawn(sleeper).join().unwrap();
    let folder = WorkDir::new("victim-").unwrap();
    println!("child {} in {}", child.id(), folder.path().display());
    loop {
        thread::park();
    }
}

/// Starts [`victim`], and returns it with the id of its child and its folder.
fn start_victim() -> (Process, u32, PathBuf) {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", "process_cleanup::victim", "--ignored", "--nocapture"]);
    let victim = Process::start(&command, |command| {
        command.stdout(Stdio::piped());
    })
    .unwrap();
    let output = BufReader::new(victim.take(|child| child.stdout.take()).unwrap());
    let told = output.lines().map_while(Result::ok).find_map(|line| {
        let (pid, folder) = line.split_once("child ")?.1.split_once(" in ")?;
        Some((pid.parse::<u32>().ok()?, PathBuf::from(folder)))
    });
    let (child, folder) = told.expect("the victim tells the id of its child, and where its folder is");
    (victim, child, folder)
}

#[tokio::test]
async fn a_killed_test_process_leaves_nothing() {
    let (victim, child, folder) = start_victim();
    assert!(lives(child));
    victim.kill().unwrap();
    until("the child to end", SOON, || async { Ok((!lives(child)).then_some(())) }).await.unwrap();
    // The next process removes a dead process's folders when it creates its first.
    let _next = start_victim();
    assert!(!folder.exists() || env::var_os("TESTKIT_KEEP").is_some(), "{} is left", folder.display());
}

#[tokio::test]
async fn a_child_outlives_the_thread_that_asked_for_it() {
    let child = thread::spawn(sleeper).join().unwrap();
    // A death signal would be sent when the thread ends, well within this time.
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(child.exit_status().unwrap().is_none());
    child.pause().unwrap();
    child.resume().unwrap();
    let pid = child.id();
    drop(child);
    assert!(!lives(pid));
}
