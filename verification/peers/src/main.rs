//! Runs one candidate of another Rust library, for comparison with this library.
//!
//! The process campaigns again after losing its leadership. On SIGINT, it releases its lock or Lease and
//! exits.
//!
//! The process prints `waits` once it has connected and begins to campaign. When it wins, it prints `leads`,
//! followed by a line with the `CLOCK_MONOTONIC` time in nanoseconds. With `--act`, it also prints the time
//! every 5 ms while it leads.

mod advisory_lock;
mod candidate;
mod leader_election;
mod lease_manager;
mod set_nx;

use std::{env, time::Duration};

use anyhow::{Context, Result, bail};

use candidate::Candidate;

const USAGE: &str = "\
usage: peer KIND [--act] [--ttl-ms N] ADDRESS ELECTION ID
  KIND     kube-lease-manager, kube-leader-election, advisory-lock or set-nx
  ADDRESS  the path of a kubeconfig, or the URL of one server
  N        the TTL in milliseconds (default 15000). A Kubernetes Lease supports only whole seconds";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let (mut acts, mut ttl, mut words) = (false, Duration::from_secs(15), Vec::new());
    let mut args = env::args().skip(1);
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--act" => acts = true,
            "--ttl-ms" => ttl = Duration::from_millis(args.next().context(USAGE)?.parse()?),
            _ => words.push(arg),
        }
    }
    let [kind, address, election, id] = &words[..] else { bail!(USAGE) };
    let candidate = Candidate::new(id, acts);
    match kind.as_str() {
        "kube-lease-manager" => lease_manager::run(&candidate, address, election, ttl).await,
        "kube-leader-election" => leader_election::run(&candidate, address, election, ttl).await,
        "advisory-lock" => advisory_lock::run(&candidate, address, election, ttl).await,
        "set-nx" => set_nx::run(&candidate, address, election, ttl).await,
        _ => bail!(USAGE),
    }
}
