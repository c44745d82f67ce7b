//! The part of the large matrix with thousands of elections or shards. It is a separate binary because it
//! counts allocations, which would slow down the other benchmarks.

mod many;
mod shards;

use std::{env, io};

use tracing_subscriber::EnvFilter;

#[global_allocator]
static HEAP: peak_alloc::PeakAlloc = bench::footprint::HEAP;

fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_env_filter(EnvFilter::from_default_env()).with_writer(io::stderr).init();
    if let [_, flag, url, name] = &env::args().collect::<Vec<_>>()[..]
        && flag == shards::MEMBER
    {
        return tokio::runtime::Runtime::new()?.block_on(shards::be_member(url, name));
    }
    let size = env::var("BENCH_SHARDS").ok().map(|size| shards::Size::parse(&size)).transpose()?;
    let mut suite = bench::suite::Suite::from_args(env!("CARGO_BIN_EXE_driver"));
    suite.run("shards", |suite| shards::shards(suite, size));
    suite.run("many", many::many);
    suite.finish()
}
