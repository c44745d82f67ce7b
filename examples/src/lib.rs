//! The surroundings of the demos and their tests: a third-party service, and processes to inject faults into.
//! The programs that you would copy do not use this library.

pub mod process;
pub mod provider;
