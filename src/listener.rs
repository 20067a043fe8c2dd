//! Write a listener: its arguments, its reply and its errors. Start with
//! [`jms_listener`](macro@crate::jms_listener).
//!
//! ```
//! use corriere::prelude::*;
//!
//! async fn on_quote(quantity: u64) -> Result<Reply<u64>, ListenerError> {
//!     if quantity == 0 {
//!         return Err(ListenerError::dead_letter("the quantity is zero"));
//!     }
//!
//!     Ok(Reply::new(quantity * 5).property("currency", "EUR"))
//! }
//!
//! #[corriere::main]
//! async fn main() -> Result<(), Error> {
//!     let builder = Application::without_config();
//!     # let builder = builder.listeners([]);
//!     let app = builder.start().await?;
//!     app.listener_registry()
//!         .register(ListenerDef::new("quote", on_quote).queue("quotes"))
//!         .await?;
//!
//!     let total: u64 = app
//!         .template()?
//!         .to("quotes")
//!         .convert_send_and_receive(&3)
//!         .await?;
//!     assert_eq!(total, 15);
//!     Ok(())
//! }
//! ```

pub use corriere_container::job::Occurrence;
#[cfg(feature = "validation")]
pub use corriere_container::listener::Valid;
pub use corriere_container::listener::{
    Batch, CallContext, Concurrency, ConcurrencyError, Disposition, FromDelivery, FromHeader,
    IntoHandler, IntoListenerError, Invocation, ListenerDef, ListenerError, OrListenerError,
    Outcome, OutgoingReply, Payload, Reply, Shutdown, ShuttingDown, secs,
};

/// Marker types that select a [`FromDelivery`] implementation.
pub mod via {
    pub use corriere_container::listener::via::{Body, Context};
}
