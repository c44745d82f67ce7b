//! The program `elect`, on real servers.

mod chaos;
mod command_line;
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
