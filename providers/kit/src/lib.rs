//! Builds a Corriere provider from a broker's basic operations.
//!
//! A provider implements [`Driver`], [`Link`] and [`Receiver`], and calls [`register_driver!`]. The
//! kit adds prefetch, the acknowledgement modes, redelivery, dead letters, ordering by key and
//! transactions. The chapter "Writing a provider" of the user guide has a complete example.
//!
//! This interface is exempt from semver: any release may change it, so depend on an exact version.
//!
//! A connection runs three kinds of task:
//!
//! - The *router* executes commands in submission order and buffers transactions.
//! - The *publisher* sends messages and waits for their confirms.
//! - A *source* receives from one queue or subscription, and distributes its messages among the
//!   connection's consumers.
//!
//! The kit never reconnects. It only reports that a connection is lost. The listener container, the
//! template or the `failover:` provider then opens a new connection.

mod checks;
mod connection;
mod context;
mod creation;
mod dead_letter;
mod driver;
mod health;
pub mod plain;
mod publisher;
mod registration;
mod router;
mod source;
mod subscription;
mod window;

pub use async_trait::async_trait;
pub use corriere_core::RedeliveryPolicy;
pub use corriere_core::provider::{
    ConnectOptions, LagGauge, Password, PasswordSource, SubscriptionKind, TlsFiles,
};

pub use self::checks::invalid_destination;
pub use self::context::Context;
pub use self::driver::{Batch, Browser, Confirm, Driver, Failed, Link, Receiver};
pub use self::health::Health;
pub use self::registration::{provider, split_options};
pub use self::subscription::Subscription;
pub use self::window::{Incoming, Window};

#[doc(hidden)]
pub mod __private {
    pub use corriere_core::provider::ProviderScheme;
    pub use inventory;
}
