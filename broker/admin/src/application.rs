//! The interface to the application that embeds the broker.

use std::error::Error;
use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;

use crate::model::{ListenerInfo, MemberInfo, SagaCount, SagaInstance, SagaQuery, SagaSummary};

/// The interface through which the admin API monitors and controls the embedding application. Implementations
/// must not block.
#[async_trait]
pub trait ManagedApplication: Debug + Send + Sync {
    /// Returns the application's listeners.
    fn listeners(&self) -> Vec<ListenerInfo>;

    /// Pauses or resumes one of the [`listeners`](Self::listeners).
    ///
    /// # Errors
    /// Returns the reason if the listener's current state does not allow the change.
    fn set_paused(&self, listener: &str, is_paused: bool) -> Result<(), String>;

    /// Returns the broker's bridges, one for each direction. Default: none.
    fn bridges(&self) -> Vec<BridgeMetrics> {
        Vec::new()
    }

    /// Returns the members of the broker's replicated cluster. Default: none.
    fn members(&self) -> Vec<MemberInfo> {
        Vec::new()
    }

    /// Returns the application's sagas. Default: none.
    fn sagas(&self) -> Vec<Arc<dyn ManagedSaga>> {
        Vec::new()
    }

    /// Returns `false` if the application has failed and must be restarted.
    fn is_live(&self) -> bool;

    /// Returns whether the application is able to process messages.
    async fn is_ready(&self) -> bool;
}

/// The instances of one saga. The async methods fail if the saga's database is unavailable.
#[async_trait]
pub trait ManagedSaga: Send + Sync {
    /// Returns the saga's name.
    fn name(&self) -> &str;

    /// Counts the instances by status and state.
    async fn counts(&self) -> Result<Vec<SagaCount>, Box<dyn Error + Send + Sync>>;

    /// Lists the oldest instances that match `query`.
    async fn list(&self, query: &SagaQuery) -> Result<Vec<SagaSummary>, Box<dyn Error + Send + Sync>>;

    /// Returns the instance with the given key.
    async fn find(&self, key: &str) -> Result<Option<SagaInstance>, Box<dyn Error + Send + Sync>>;

    /// Sends the failed messages of an instance again. Returns `false` if the instance is not failing.
    async fn retry(&self, key: &str) -> Result<bool, Box<dyn Error + Send + Sync>>;

    /// Ends an instance. Returns `false` if it does not exist or has already ended.
    async fn abort(&self, key: &str) -> Result<bool, Box<dyn Error + Send + Sync>>;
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
