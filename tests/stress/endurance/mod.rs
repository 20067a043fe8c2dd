//! Load and cancellation tests of the client against the embedded broker.
//!
//! `CORRIERE_CASES` sets the number of cases per random test and removes the time limit.
//! `CORRIERE_SEED` sets the first seed. A failing case prints its seed.

mod cancellation;
mod contention;
mod large_transaction;
mod many_consumers;
mod pipelines;
mod support;
