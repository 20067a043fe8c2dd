//! Run listeners and templates on a broker that Corriere does not know.
//!
//! Implement [`Driver`], [`Link`] and [`Receiver`], and call [`register_driver!`]. The chapter "Writing a provider" of
//! the user guide has a complete example.

pub use corriere_core::provider::{ConnectOptions, LagGauge, Password, PasswordSource, TlsFiles};
pub use corriere_provider_kit::{
    Batch, Browser, Confirm, Context, Driver, Health, Incoming, Link, Receiver, Subscription, Window,
    async_trait, invalid_destination, register_driver, split_options,
};
