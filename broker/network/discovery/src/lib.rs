//! Multicast discovery of brokers, in ActiveMQ's format.
//!
//! An [`Announcer`] tells a [`Group`] about a broker, and a [`Watcher`] lists the brokers that it
//! hears. The crate also provides the `discovery:` URL scheme. Anybody on the network can send an
//! announcement, so ask
//! [`ConnectOptions::trusts_unlisted`](corriere_core::provider::ConnectOptions::trusts_unlisted)
//! before you connect to one.

mod announcement;
mod announcer;
mod group;
mod provider;
mod watcher;

pub use announcement::Broker;
pub use announcer::Announcer;
pub use group::Group;
pub use watcher::{MAX_BROKERS, Watcher};

/// Decodes arbitrary input as an announcement. This is the entry point of the fuzz target.
///
/// # Panics
/// Panics if an accepted announcement does not survive encoding and decoding.
pub fn fuzz(data: &[u8]) {
    if let Some(decoded) = announcement::Announcement::decode("default", data) {
        let encoded = decoded.encode("default");
        assert_eq!(
            announcement::Announcement::decode("default", encoded.as_bytes()),
            Some(decoded)
        );
    }
}
