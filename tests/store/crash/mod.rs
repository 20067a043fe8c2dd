//! Crash tests that run random operation sequences and inject a crash or an I/O error at every
//! write and fsync.
//!
//! Every operation that was reported as successful must survive recovery. The recovered store must
//! contain a prefix of the submitted batches.
//!
//! `CORRIERE_SEED` sets the random seed, and `CORRIERE_CASES` sets the number of crashes. By
//! default, the tests try every crash point in a few short sequences. They also try random crash
//! points in 50 long sequences.

mod buggy_store;
mod clients;
mod coverage;
mod crashes;
mod describe;
mod disk;
mod drain;
mod faults;
mod harness;
mod history;
mod large_operations;
mod mixed;
mod oracle;
mod oracle_tests;
mod runner;
mod selection;
mod stepped_broker;
mod store_model;
mod subscription_changes;
