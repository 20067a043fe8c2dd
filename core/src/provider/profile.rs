//! What a test needs to know about a broker in order to stand in for it.

use super::Capabilities;

/// The properties of a kind of broker that are known without a connection.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// The broker's name, such as `Kafka`.
    pub name: &'static str,
    /// What a connection would report.
    pub capabilities: Capabilities,
    /// The size of the largest message that a server with default settings accepts, unless
    /// [`Provider::check_send`](super::Provider::check_send) applies that limit.
    pub default_max_bytes: Option<usize>,
}
