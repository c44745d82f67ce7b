//! Plain `cargo bench` runs this program. The `bench` package cannot be a default member of the workspace,
//! because it needs Linux, and plain `cargo test` must work on every platform.

fn main() {
    println!(
        "The benchmarks are in the package `bench` (see bench/README.md). Run one of these commands:\n
  cargo xtask compare     compare etcd, ZooKeeper and Raft, installing the servers if necessary
  cargo bench -p bench    benchmark the embedded backends, which need no server"
    );
}
