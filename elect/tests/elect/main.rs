//! The program `elect`, on real servers.

mod command_line;
mod support;
