//! Tests that drive the broker state machine directly instead of through the runtime. They use a
//! fake store and a manual clock.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

mod acknowledgement;
mod advisories;
mod backoff;
mod bounded_work;
mod browsing;
mod clock_steps;
mod commands;
mod dead_letters;
mod deletion;
mod discarded_backlogs;
mod discards;
mod dispatch;
mod duplicates;
mod durable;
mod durable_dead_letters;
mod expiry;
mod forwarding;
mod harness;
mod input_batching;
mod large_operations;
mod large_outcomes;
mod large_transactions;
mod limits;
mod mailboxes;
mod management;
mod memory;
mod memory_shares;
mod messages;
mod page_in;
mod paging;
mod policies;
mod quotas;
mod recovery;
mod redelivery;
mod routing;
mod selection;
mod slow_consumers;
mod spill;
mod store_full;
mod store_writes;
mod temporary;
mod topics;
mod transactions;
mod two_phase;
