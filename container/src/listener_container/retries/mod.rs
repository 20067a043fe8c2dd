//! When a failed message is tried again, and the retries that wait outside the broker: in the data source, or as dead letters.
//!
//! This folder may use the settings and the data source. It never calls a handler; a worker takes what is `pending`.

pub(super) mod attempt;
pub(super) mod loopback;
pub(super) mod pending;
pub(super) mod stored;
