//! Tests of the `elect` binary against real servers.
#![cfg(target_os = "linux")]

mod chaos;
mod checkpoint;
mod command_line;
mod cron;
mod examples;
mod idle;
mod linger;
mod machine;
mod observe;
mod page;
mod postgres;
mod psql;
mod redis;
mod restart;
mod revoke;
mod run;
mod s3;
mod serve;
mod serve_under_stress;
mod shards;
mod supervised;
mod support;
mod surroundings;
mod transparency;
mod yielding;
