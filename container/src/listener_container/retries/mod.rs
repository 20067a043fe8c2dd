//! Predicts when a failed message is retried, and manages the retries that wait outside the broker.
//!
//! Two kinds of retry wait outside the broker: stored retries, which wait in a data source, and
//! dead letters that an operator retries.
//!
//! This folder may use the settings and the data source, and `loopback` opens a connection of its
//! own. The folder never calls a handler. Instead, a worker takes each retry from `pending`.

pub(super) mod attempt;
pub(super) mod loopback;
pub(super) mod pending;
pub(super) mod stored;
