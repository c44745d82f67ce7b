//! The program `elect`, on real servers.

mod chaos;
mod command_line;
mod examples;
mod machine;
mod observe;
mod page;
mod psql;
mod revoke;
mod run;
mod serve;
mod supervised;
mod support;
mod surroundings;
mod transparency;
