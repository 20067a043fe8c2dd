//! Inspect and manage the embedded [`Broker`]. The application starts it from the `[broker]` table.
//!
//! ```
//! use corriere::broker::all;
//! use corriere::prelude::*;
//!
//! #[corriere::main]
//! async fn main() -> Result<(), Error> {
//!     let builder = Application::without_config();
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
    Broker, DestinationStats, OperationCounts, QueueAdmin, QueueCursor, all,
};
pub use corriere_broker_host::BrokerAccess;
pub use corriere_broker_store::LifetimeStats;
