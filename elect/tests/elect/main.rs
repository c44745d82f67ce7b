//! The program `elect`, on real servers.

mod chaos;
mod checkpoint;
mod command_line;
mod cron;
mod examples;
mod machine;
mod observe;
mod page;
mod postgres;
mod psql;
mod revoke;
mod run;
mod serve;
mod serve_under_stress;
mod supervised;
mod support;
mod surroundings;
mod transparency;
mod yielding;
