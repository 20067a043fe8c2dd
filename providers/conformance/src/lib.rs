//! The conformance suite for Corriere providers. It runs client scenarios against the broker at a
//! URL.
//!
//! Every provider must pass the scenarios for queues, acknowledgement, redelivery, dead letters and
//! transactions. The others belong to a [`Feature`], and must pass if the provider declares it.
//! Start with [`Suite`].

mod feature;
mod fixture;
mod scenarios;
mod suite;

pub use self::feature::Feature;
pub use self::suite::{Report, Suite};
