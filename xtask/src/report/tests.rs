use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::{figure::read, render, with_comparison};

fn servers(ttl_ms: u32) -> Value {
    json!({ "software": "etcd 3.4.23", "count": 3, "flags": "--example", "ttl_ms": ttl_ms })
}

fn context(commit: Option<&str>) -> Value {
    json!({ "started": 1_795_551_300, "commit": commit, "processor": "Example CPU", "cores": 2, "kernel": "6.1.0" })
}

/// A figure as the bench writes it, and what is special about it.
fn write(folder: &TempDir, bench: &str, subject: &str, case: &str, special: Value) {
    let mut figure = json!({
        "bench": bench, "subject": subject, "case": case, "elements": 1, "median": 2e6, "fastest": 1.9e6,
        "slowest": 3e6, "samples": 10, "iterations": 100.0, "quick": false, "ended": 1_795_551_360,
        "servers": servers(2000), "context": context(Some("0123456789")),
    });
    figure.as_object_mut().unwrap().extend(special.as_object().unwrap().clone());
    let folder = folder.path().join(bench).join(subject).join(case);
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("figure.json"), figure.to_string()).unwrap();
}

#[test]
fn what_was_measured_is_on_the_page_and_what_was_not_is_named() {
    let folder = TempDir::new().unwrap();
    write(&folder, "handover", "zk-3", "queued 30 ms ago", json!({ "raw_ns": 1e6, "times_raw": 2.0 }));
    write(&folder, "failover", "raft-fast-3", "pause", json!({ "servers": servers(100), "median": 1.5e8 }));
    write(&folder, "failover", "paxos-fast-3", "pause", json!({ "servers": servers(100), "median": 1.1e8 }));
    let held = json!({ "seconds": 10, "own_cpu_s": 0.1, "bytes_each": 1536, "tasks": 1, "threads": 0 });
    let cost = json!({ "operations": 10, "requests": 20, "own_cpu_s": 0.004, "held": held });
    write(&folder, "many", "etcd-3", "10000", json!({ "cost": cost }));
    write(&folder, "many", "kubernetes-3", "100", json!({ "cost": cost }));
    write(
        &folder,
        "cycle",
        "raft-3",
        "1",
        json!({ "competitor": "hashicorp-raft-3", "times_competitor": 0.5 }),
    );
    write(&folder, "cycle", "asking-zk-3", "1", json!({}));
    write(
        &folder,
        "shards",
        "etcd-3",
        "join, 70 on 7",
        json!({ "competitor": "handovers-etcd-3", "times_competitor": 1.0 }),
    );
    let idle = json!({ "idle": { "wakeups": 4.25, "resident": 7 << 20 } });
    write(&folder, "idle", "etcd-3", "leads under elect run", idle);
    let [page, comparison] = render(read(folder.path()).unwrap()).unwrap();
    for shown in [
        "etcd 4.25",
        "7.00 MiB",
        "ZooKeeper, 3 servers",
        "Raft, 3 members, tuned",
        "Paxos, 3 members, tuned",
        "2.00 ms",
        "1.90 ms – 3.00 ms",
        "10 × 10.0",
        "150 ms",
        "2.00 × baseline",
        "1.50 KiB",
        "CPU time per second, 100 held",
        "Not measured: Saves",
        "0123456789",
        "Example CPU",
        "2026-11-24 20:15 UTC",
        "<td>etcd 3.4.23</td><td>3</td><td>tuned</td><td>100 ms</td><td>--example</td>",
        "2.00 × hashicorp&#x2f;raft",
        "bare campaigns on ZooKeeper, 3 servers",
        "1.00 × handovers on etcd",
    ] {
        assert!(page.contains(shown), "the page lacks {shown}");
    }
    assert!(!page.contains("<script") && !page.contains("https://"), "the page needs something else");
    for shown in [
        "| 2.00 ms (10) |",
        "99th percentile | not measured | too few |",
        "| handover | not measured | 2.00 | not measured |",
        "| elections, 1 candidate | not measured | not measured | – |",
        "| hashicorp/raft | elections per second, 1 candidate | 500 | not measured | 10 | 2.00 |",
        "| default TTL | not measured | not measured | not measured |",
        "| tuned for idle hosts: TTL | not measured | not measured | 100 ms | 100 ms |",
        "| 150 ms (10) | 110 ms (10) |",
        "| number of shards on workers | 70 on 7 |",
        "The servers were etcd 3.4.23.",
    ] {
        assert!(comparison.contains(shown), "{comparison} lacks {shown}");
    }
    // A chart that is not published is no gap, and a question that has only such charts is left out.
    let gaps = super::gaps_in(&page, &comparison).join("\n");
    assert!(gaps.contains("Saves.") && gaps.contains("| checkpoints saved"), "{gaps}");
    assert!(!gaps.contains("1 observer") && !page.contains("a long queue"), "{gaps}");
}

#[test]
fn single_servers_of_redis_and_s3_stand_beside_groups_of_three() {
    let folder = TempDir::new().unwrap();
    write(&folder, "handover", "kubernetes-3", "queued 30 ms ago", json!({}));
    let [_, comparison] = render(read(folder.path()).unwrap()).unwrap();
    assert!(comparison.contains("| 2.00 ms (10) | not measured"), "{comparison}");
    write(&folder, "handover", "redis-1", "queued 30 ms ago", json!({ "median": 1e6 }));
    write(&folder, "handover", "s3-1", "queued 30 ms ago", json!({ "median": 1e9 }));
    write(&folder, "transfer", "handover-s3-1", "to the last of 5", json!({}));
    let [page, comparison] = render(read(folder.path()).unwrap()).unwrap();
    assert!(comparison.contains("| 2.00 ms (10) | 1.00 ms (10) | 1.00 s (10) |"), "{comparison}");
    assert!(page.contains("handovers on S3, 1 server"));
}

#[test]
fn a_loss_to_another_library_is_named() {
    let folder = TempDir::new().unwrap();
    for (subject, other, theirs) in [
        ("postgres-3", "advisory-lock-3", 1e6),
        ("kubernetes-3", "kube-lease-manager-3", 2.5e6),
        ("kubernetes-3", "kube-leader-election-3", 2.2e6),
        ("redis-1", "set-nx-1", 4e6),
    ] {
        let ours = json!({ "competitor": other, "times_competitor": 2e6 / theirs });
        write(&folder, "failover", subject, "crash", ours);
        let theirs = json!({ "median": theirs, "fastest": theirs, "slowest": theirs });
        write(&folder, "failover", other, "crash", theirs);
    }
    let [_, comparison] = render(read(folder.path()).unwrap()).unwrap();
    for shown in [
        "| 10 | 2.00 | **slower** |",
        "| 10 | 0.80 | faster (the samples overlap) |",
        "| 10 | 0.91 | about as fast (the samples overlap) |",
        "| 10 | 0.50 | faster |",
    ] {
        assert!(comparison.contains(shown), "{comparison} lacks {shown}");
    }
}

#[test]
fn a_bar_that_would_squeeze_all_others_is_cut_off() {
    let folder = TempDir::new().unwrap();
    write(&folder, "handover", "etcd-3", "queued 30 ms ago", json!({}));
    for (median, cut) in [(2e7, 0), (2e9, 1)] {
        write(&folder, "handover", "zk-3", "queued 30 ms ago", json!({ "median": median }));
        let [page, ..] = render(read(folder.path()).unwrap()).unwrap();
        assert_eq!(page.matches("off the scale →").count(), cut);
    }
}

#[test]
fn only_full_measurements_of_one_unchanged_commit_are_published() {
    let folder = TempDir::new().unwrap();
    write(&folder, "cycle", "etcd-3", "1", json!({}));
    super::ensure_publishable(folder.path()).unwrap();
    for (special, reason) in [
        (json!({ "context": context(Some("abcdef")) }), "several commits"),
        (json!({ "context": context(Some("0123456789+")) }), "sources differed"),
        (json!({ "context": context(None) }), "commit is unknown"),
        (json!({ "quick": true }), "--quick"),
    ] {
        write(&folder, "cycle", "zk-3", "1", special);
        let refusal = super::ensure_publishable(folder.path()).unwrap_err().to_string();
        assert!(refusal.contains(reason), "{refusal}");
    }
}

#[test]
fn a_folder_without_figures_and_a_damaged_file_are_named() {
    let folder = TempDir::new().unwrap();
    let refusal = read(folder.path()).unwrap_err().to_string();
    assert!(
        refusal.contains("run cargo bench") && refusal.contains(folder.path().to_str().unwrap()),
        "{refusal}"
    );
    fs::write(folder.path().join("figure.json"), "{").unwrap();
    assert!(read(folder.path()).unwrap_err().to_string().contains("figure.json is damaged"));
}

#[test]
fn only_what_is_between_the_markers_changes() {
    let document = format!("a\n{}old\n{}\nb\n", super::BEGIN, super::END);
    let new = with_comparison(&document, "new\n").unwrap();
    assert_eq!(new, format!("a\n{}\nnew\n\n{}\nb\n", super::BEGIN, super::END));
    assert_eq!(with_comparison(&new, "new").unwrap(), new);
    for document in ["", super::BEGIN, super::END, &document.repeat(2)] {
        assert!(with_comparison(document, "new").is_err(), "{document:?}");
    }
}
