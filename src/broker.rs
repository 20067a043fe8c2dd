//! Inspect and manage the embedded [`Broker`]. The application starts it from the `[broker]` table.
//!
//! ```
//! use corriere::broker::all;
//! use corriere::prelude::*;
//!
//! #[corriere::main]
//! async fn main() -> Result<(), Error> {
//!     let builder = Application::builder();
//!     # let builder = builder.listeners([]);
//!     let app = builder.start().await?;
//!     app.template()?.convert_and_send_to("orders", &7).await?;
//!
//!     let orders = app.broker()?.queue("orders")?;
//!     assert_eq!(orders.purge(all).await?.done, 1);
//!     Ok(())
//! }
//! ```

pub use corriere_broker::{
    BranchState, BranchStatus, Broker, BrokerStatus, ConnectionStatus, ConsumerStatus, DestinationStats,
    DestinationStatus, DurableSubscription, InvalidSetting, MessageState, OperationCounts, PendingMessage,
    QueueCursor, QueueHandle, Resolution, StartError, WaitReason, all,
};
#[cfg(feature = "broker-openwire")]
pub use corriere_broker_host::BindError;
#[cfg(feature = "sql")]
pub use corriere_broker_host::SqlStoreError;
pub use corriere_broker_host::{BrokerAccess, BrokerError};
pub use corriere_core::provider::RemotePeer;
pub use corriere_journal::OpenError;
pub use corriere_store::{DiskUsage, LifetimeStats, ScrubStatus, StoreError, StoredId, SubscriptionName};
