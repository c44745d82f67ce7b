//! [`leader_record`]: gives a backend access to the record behind a leadership.

use std::sync::Arc;

use super::Backend;
use crate::error::{Error, ErrorExt, ErrorKind, Operation, Result};
use crate::leadership::LeadershipHandle;

/// Returns the record of a leadership on the backend `B`. A backend uses the record to build a fence: a
/// condition that makes the application's own write fail unless the record still leads. Copy the data that
/// the fence needs, and do not keep the record.
///
/// # Errors
/// [`ErrorKind::NotLeader`] if the leadership has ended (a request to stop the work does not end it).
/// [`ErrorKind::InvalidConfig`] if the leadership was won on another backend.
pub fn leader_record<B: Backend>(leadership: &LeadershipHandle) -> Result<Arc<B::Record>> {
    let error = |kind| {
        Error::new(kind, Operation::Fence).with_backend(B::BACKEND).with_election(leadership.election())
    };
    let record = leadership.record().map_err(|loss| error(ErrorKind::NotLeader).with_source(loss))?;
    record.downcast().map_err(|_| {
        let why = "the leadership was won on another backend, so this fence cannot check it: use that backend's fence, or fencing tokens";
        error(ErrorKind::InvalidConfig).with_message(why)
    })
}
