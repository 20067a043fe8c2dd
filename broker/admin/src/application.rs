//! The interface to the application that embeds the broker.

use std::fmt::Debug;

use async_trait::async_trait;

use crate::model::MemberInfo;

/// The interface through which the admin API monitors the embedding application. Implementations
/// must not block.
#[async_trait]
pub trait ManagedApplication: Debug + Send + Sync {
    /// Returns the broker's bridges, one for each direction. Default: none.
    fn bridges(&self) -> Vec<BridgeMetrics> {
        Vec::new()
    }

    /// Returns the members of the broker's replicated cluster. Default: none.
    fn members(&self) -> Vec<MemberInfo> {
        Vec::new()
    }

    /// Returns `false` if the application has failed and must be restarted.
    fn is_live(&self) -> bool;

    /// Returns whether the application is able to process messages.
    async fn is_ready(&self) -> bool;
}

/// The state of one direction of a bridge to another broker.
#[derive(Clone, Debug)]
pub struct BridgeMetrics {
    /// The other broker and the direction, such as `milan.outbound`.
    pub name: String,
    /// Whether the bridge is connected and all of its routes work.
    pub is_up: bool,
    /// The number of messages that the bridge has forwarded since it started.
    pub forwarded: u64,
    /// How often the bridge has not forwarded a message, by reason.
    pub not_forwarded: Vec<(&'static str, u64)>,
}
