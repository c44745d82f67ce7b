//! The maintenance events, the checks, and the known exceptions where a backend cannot pass a check.
//! `docs/maintenance.md` shows them as a table.

use testkit::Backend::{self, *};

use self::{Check::*, Event::*};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Event {
    Nothing,
    Restart,
    /// For this many seconds.
    Down(u64),
    Rotation,
    Refusal,
    Move,
    Backup,
    Reset,
    MemberDown,
}

pub(crate) const EVENTS: [(Event, &str); 10] = [
    (Nothing, "nothing happens"),
    (Restart, "the service restarts"),
    (Down(6), "it is down for 6 s"),
    (Down(30), "it is down for 30 s"),
    (Rotation, "credentials rotate, and clients learn them 10 s late"),
    (Refusal, "it refuses this client's writes for 20 s"),
    (Move, "its address moves, and the old server keeps running"),
    (Backup, "it is backed up"),
    (Reset, "its data is reset"),
    (MemberDown, "one member stays down"),
];

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Check {
    OneLeader,
    WorkersSurvive,
    Recovery,
    TicksRunOnce,
    CauseIsLogged,
    QuietLog,
    Growth,
}

/// Why some cells do not pass every check.
pub(crate) struct Exception {
    cells: &'static [(Backend, &'static [Event])],
    /// The checks that may fail. The cells still run, and must pass the other checks.
    pub(crate) checks: &'static [Check],
    /// How many seconds are added to the time that is allowed for the recovery.
    pub(crate) wait: u64,
    /// The text of the cells. The notes below the table explain it.
    label: &'static str,
}

const EXCEPTIONS: &[Exception] = &[
    Exception {
        cells: &[(Redis, &[Restart, Down(6), Down(30), Move, Backup, Reset])],
        checks: &[],
        wait: 15,
        label: "waits 15 s",
    },
    Exception { cells: &[(Postgres, &[Move])], checks: &[], wait: 10, label: "waits 10 s" },
    Exception {
        cells: &[(Etcd, &[Move]), (Zk, &[Move]), (S3, &[Move])],
        checks: &[OneLeader, TicksRunOnce],
        wait: 0,
        label: "**overlap**",
    },
    Exception {
        cells: &[(Etcd, &[Reset]), (Zk, &[Reset])],
        checks: &[OneLeader, TicksRunOnce, CauseIsLogged],
        wait: 0,
        label: "**overlap**",
    },
    // MinIO lets a renewal create a deleted session again (minio#21526). For one TTL, the others keep removing its records.
    Exception {
        cells: &[(S3, &[Reset])],
        checks: &[OneLeader, TicksRunOnce, CauseIsLogged, QuietLog],
        wait: 3,
        label: "**overlap**",
    },
    Exception {
        cells: &[(Postgres, &[Reset]), (Kubernetes, &[Reset])],
        checks: &[OneLeader, TicksRunOnce],
        wait: 15,
        label: "**overlap**, waits",
    },
    Exception {
        cells: &[(Raft, &[Reset])],
        checks: &[OneLeader, TicksRunOnce, WorkersSurvive],
        wait: 0,
        label: "**overlap**, workers end",
    },
    Exception { cells: &[(S3, &[Down(30), Refusal])], checks: &[], wait: 3, label: "one poll" },
];

pub(crate) fn applies(backend: Backend, event: Event) -> bool {
    !matches!(
        (backend, event),
        (Raft | Paxos, Refusal | Move) | (Paxos, Backup | Reset) | (Redis | S3, MemberDown)
    )
}

pub(crate) fn exception(backend: Backend, event: Event) -> Option<&'static Exception> {
    EXCEPTIONS.iter().find(|it| it.cells.iter().any(|(of, events)| *of == backend && events.contains(&event)))
}

/// A warning must contain one of these texts, if there are any.
pub(crate) fn causes(backend: Backend, event: Event) -> &'static [&'static str] {
    match (backend, event) {
        (Redis, Restart | Backup | Reset) => &["may have lost data"],
        (Raft | Paxos, MemberDown) => &["cannot connect to a member"],
        (_, Nothing | Restart | Backup | MemberDown) | (Kubernetes, Move) => &[],
        (_, Down(_)) => &["Connection refused", "unreachable"],
        (_, Rotation) => &["authentication failed", "certificate", "credentials", "login"],
        (_, Refusal) => &["permission", "admission policy", "quota"],
        (_, Move) => &["leads to another server"],
        (_, Reset) => &["restored or reset", "does not exist", "was deleted", "tokens went backwards"],
    }
}

#[test]
fn the_documented_table_is_the_tested_one() {
    let mut table =
        "| | etcd | ZooKeeper | Raft | Paxos | PostgreSQL | Kubernetes | Redis | S3 |\n".to_owned();
    table += &format!("{}|\n", "| --- ".repeat(9));
    for (event, title) in EVENTS {
        let cells = [Etcd, Zk, Raft, Paxos, Postgres, Kubernetes, Redis, S3].map(|backend| {
            exception(backend, event)
                .map_or(if applies(backend, event) { "ok" } else { "n/a" }, |it| it.label)
        });
        table += &format!("| {title} | {} |\n", cells.join(" | "));
    }
    assert!(
        include_str!("../../../../docs/maintenance.md").contains(&table),
        "docs/maintenance.md must have:\n{table}"
    );
}
