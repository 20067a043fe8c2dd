//! Predicts when a failed message is tried again, and holds the retries that wait outside the broker: stored retries, and dead
//! letters that an operator retries.
//!
//! This folder may use the settings, the data source and, in `loopback`, a connection of its own.
//! It never calls a handler; a worker takes what is `pending`.

pub(super) mod attempt;
pub(super) mod loopback;
pub(super) mod pending;
pub(super) mod stored;
