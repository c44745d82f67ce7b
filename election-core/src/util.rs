//! Small helpers that know nothing about elections.

pub(crate) mod backoff;
pub(crate) mod boxed;
pub(crate) mod log_throttle;
pub(crate) mod mutex;
pub(crate) mod query;
pub(crate) mod random;
pub(crate) mod runtime;
#[cfg(test)]
pub(crate) mod test_log;
pub(crate) mod timer_slots;
pub(crate) mod weak_map;
