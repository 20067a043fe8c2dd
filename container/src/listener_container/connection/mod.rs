//! A listener's connections to its broker. This folder knows the settings, but nothing of workers
//! or messages.

pub(super) mod connector;
mod source;
mod worker_connections;
