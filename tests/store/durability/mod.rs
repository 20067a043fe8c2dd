//! End-to-end durability tests that stop a journal-backed broker in various ways and restart it.
//! Each module covers one failure scenario.
//!
//! `CORRIERE_BACKLOG` sets the number of messages in the long backlog test. `CORRIERE_TRANSACTION`
//! sets the number of sends in the longest transaction. Both default to several thousand.

mod admin;
mod corruption;
mod data_directory;
mod dead_letters;
mod delivery_counts;
mod duplicate_ids;
mod duplicates;
mod failing_disk;
mod fan_out;
mod fidelity;
mod full_disk;
mod full_store;
mod large_bodies;
mod large_transactions;
mod lifetime_stats;
mod long_backlog;
mod long_transactions;
mod lost_checkpoint;
mod order;
mod paged_backlog;
mod policies;
mod redelivery;
mod scheduling;
mod selection;
pub(crate) mod subscriber;
mod subscription_changes;
mod subscription_crashes;
mod subscriptions;
pub(crate) mod support;
mod topics;
mod unreadable;
mod unsubscribe;
