//! The large benchmark matrix: more faults, sizes and operations, compared with baselines and other
//! libraries.

mod check;
mod checkpoint;
mod cycle;
mod failover;
mod handover;
mod herd;
mod idle;
mod observe;
mod raw;
mod start;
mod transfer;

fn main() -> anyhow::Result<()> {
    let mut suite = bench::suite::Suite::from_args(env!("CARGO_BIN_EXE_driver"));
    suite.run("raw", raw::raw);
    suite.run("check", check::check);
    suite.run("cycle", cycle::cycle);
    suite.run("checkpoint", checkpoint::checkpoint);
    suite.run("transfer", transfer::transfer);
    suite.run("handover", handover::handover);
    suite.run("herd", herd::herd);
    suite.run("idle", idle::idle);
    suite.run("observe", observe::observe);
    suite.run("start", start::start);
    suite.run("failover", failover::failover);
    suite.run("failover", failover::supervised);
    suite.finish()
}
