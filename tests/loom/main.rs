//! Loom tests of the broker's hand-written synchronization. `cargo xtask release-check loom` runs
//! them.

#[path = "../../broker/src/runtime/effect_queue.rs"]
mod effect_queue;
#[path = "../../broker/stores/journal/src/write/queue.rs"]
#[allow(dead_code, reason = "the model does not use the disk-full methods")]
mod write_queue;

mod effects;
mod journal;
mod sync;

// The write queue imports its payload types from this crate and this module.
extern crate self as corriere_broker_store;
use journal as submission;
use journal::{Completion, Durability, StoreError, StoreTransaction};
