//! Tests the testkit itself: its servers, networks and faked clocks. Also tests the SQL fence, and runs the
//! checker on recorded histories.
#![forbid(unsafe_code)]

mod etcd;
mod kubernetes;
mod net;
mod postgres;
mod process_cleanup;
mod raft;
mod recorded_histories;
mod worker;
mod zk;
