//! The program `elect`, on real servers.

mod command_line;
mod observe;
mod page;
mod serve;
mod support;
