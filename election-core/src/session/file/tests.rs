use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use super::*;
use crate::session::timing::TimingExt;
use crate::{Candidate, ErrorKind, memory};

const URL: &str = "etcd://user:se%25cret@h?session_file=x&ttl=5s";

fn patient() -> Timing {
    Timing::for_ttl(Duration::from_hours(1))
}

#[tokio::test]
async fn only_its_user_can_read_the_file_and_debug_shows_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let file = SessionFile::new(dir.path().join("session"), URL).unwrap();
    file.store("7 cret\n100%".into(), &patient()).await;
    let found = Contents::read(file.path()).unwrap();
    assert_eq!((&*found.url, &*found.session), ("etcd://user:se%25cret@h?ttl=5s", "7 cret\n100%"));
    assert_eq!(found.owner.process.pid, std::process::id());
    assert_eq!(found.owner.ancestors[0].pid, std::os::unix::process::parent_id());
    assert_eq!(fs::metadata(file.path()).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    assert!(!format!("{file:?} {found:?}").contains("cret"));
}

#[test]
fn the_format_is_fixed_and_a_newer_one_is_refused() {
    let text = "election session file, format 2\nurl etcd://h\ndirectory /\nsession 7%0A\nwriter 4\nboot b\npid_namespace p\n\
                process 9@300\nancestors 8@200 1@100\ncgroup_namespace c\ncgroup /app\n";
    // The linger is optional.
    let with_linger = text.replace("boot b", "linger_ms 1000\nboot b");
    assert_eq!(Contents::read_from(text.as_bytes()).unwrap().encode(), with_linger);
    let error = Contents::read_from(text.replace("format 2", "format 3").as_bytes()).unwrap_err();
    assert!(error.to_string().contains("has format 3, and this version reads format 2: use"), "{error}");
}

#[test]
fn a_truncated_file_is_rejected() {
    let owner = Owner::current().unwrap();
    let text = Contents {
        url: URL.into(),
        directory: "/".into(),
        session: "7".into(),
        linger: Duration::ZERO,
        writer: 4,
        owner,
    }
    .encode();
    assert!(Contents::decode(&format!("{text}of a later version\n")).is_some());
    assert!((0..text.len()).all(|length| Contents::decode(&text[..length]).is_none()));
}

#[test]
fn a_path_that_cannot_be_the_file_is_rejected() {
    for path in ["", "/", "/dev/null", "/no/such/directory/session"] {
        let error = SessionFile::new(path, URL).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidConfig);
        assert!(error.to_string().contains(&format!("session_file is {path:?}")), "{error}");
    }
}

#[test]
fn the_name_of_a_process_cannot_forge_its_parent() {
    let line = "7 (a) S 1 (b) S 5 7 7 0 -1 0 0 0 0 0 0 0 0 0 20 0 1 0 4242 0";
    assert_eq!(owner::parse_stat(line), Some((ProcessId { pid: 7, started: 4242 }, 5)));
}

#[tokio::test]
async fn the_file_of_another_process_is_not_removed() {
    let dir = tempfile::tempdir().unwrap();
    let file = SessionFile::new(dir.path().join("session"), URL).unwrap();
    file.store("7".into(), &patient()).await;
    let mut other = Contents::read(file.path()).unwrap();
    other.owner.process.started += 1;
    fs::write(file.path(), other.encode()).unwrap();
    file.remove(&patient()).await;
    assert!(file.path().exists());
}

#[tokio::test]
async fn coordinators_that_share_a_path_keep_their_files_and_reuse_that_of_a_dead_process() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("session");
    let [a, b, c] = [(); 3].map(|()| SessionFile::new(&path, "").unwrap());
    let stored =
        || paths(&path).flat_map(|path| Contents::read(&path)).map(|it| it.session).collect::<Vec<_>>();
    a.store("a".into(), &patient()).await;
    b.store("b".into(), &patient()).await;
    assert_eq!(stored(), ["a", "b"]);
    let mut dead = Contents::read(&path).unwrap();
    a.remove(&patient()).await;
    b.store("b again".into(), &patient()).await;
    assert_eq!(stored(), ["b again"]);
    dead.owner.process.started += 1;
    fs::write(&path, dead.encode()).unwrap();
    c.store("c".into(), &patient()).await;
    assert_eq!(stored(), ["c", "b again"]);
}

#[tokio::test]
async fn a_file_with_other_contents_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let file = SessionFile::new(dir.path().join("config"), URL).unwrap();
    let empty = dir.path().join("config+2");
    fs::write(file.path(), "precious").unwrap();
    fs::write(&empty, "").unwrap();
    file.store("7".into(), &patient()).await;
    assert_eq!(Contents::read(&empty).unwrap().session, "7");
    file.remove(&patient()).await;
    assert_eq!(fs::read_to_string(file.path()).unwrap(), "precious");
}

#[tokio::test]
async fn coordinators_that_start_together_get_a_file_each() {
    let (dir, timing) = (tempfile::tempdir().unwrap(), patient());
    let files = [(); 20].map(|()| SessionFile::new(dir.path().join("session"), "").unwrap());
    futures::future::join_all(files.iter().map(|file| file.store("7".into(), &timing))).await;
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), files.len());
}

/// The directory is missing at first, and then the disk hangs.
#[tokio::test]
async fn a_file_that_cannot_be_written_costs_no_leadership_and_is_written_later() {
    let dir = tempfile::tempdir().unwrap();
    let file = SessionFile::new(dir.path().join("session"), URL).unwrap();
    fs::remove_dir(dir.path()).unwrap();
    let service = memory::Service::builder().ttl(Duration::from_secs(2)).build().unwrap();
    let elector = service.connect_with_session_file(file.clone()).elector("e").unwrap();
    let leadership = elector.campaign(Candidate::new("a").unwrap()).await.unwrap();
    let hung = file.writing.lock().await;
    let first = leadership.valid_until().unwrap();
    while leadership.valid_until().unwrap() < first + service.timing().ttl / 2 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    fs::create_dir(dir.path()).unwrap();
    drop(hung);
    let written = async {
        while !file.path().exists() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(30), written).await.unwrap();
}
