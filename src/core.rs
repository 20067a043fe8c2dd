//! Use messages, destinations, connections, sessions, producers and consumers directly, as in
//! Jakarta Messaging.
//!
//! ```
//! use corriere::core::{AcknowledgeMode, ConnectionFactory, Destination};
//! use corriere::prelude::*;
//!
//! #[corriere::main]
//! async fn main() -> Result<(), Error> {
//!     let builder = Application::without_config();
//!     # let builder = builder.listeners([]);
//!     let app = builder.start().await?;
//!
//!     let factory: ConnectionFactory = app.bean_by_type()?;
//!     let connection = factory.create_connection().await?;
//!     connection.start()?;
//!     let session = connection.create_session(AcknowledgeMode::Auto).await?;
//!     let orders = Destination::queue("orders")?;
//!
//!     let producer = session.create_producer(Some(&orders)).await?;
//!     producer.send(&Message::from_text("tea")).await?;
//!
//!     let consumer = session.create_consumer(&orders).await?;
//!     let delivery = consumer.receive().await?.expect("the consumer is open");
//!     assert_eq!(delivery.delivery_count(), 1);
//!
//!     connection.close().await?;
//!     Ok(())
//! }
//! ```

pub use corriere_core::client::Messages;
pub use corriere_core::error::{QueueError, UrlError, UrlOptionError};
pub use corriere_core::id::MessageIdError;
pub use corriere_core::provider::{
    Capabilities, Capability, Cause, CauseKind, Cursor, MemoryHolder, ProviderError, StartPosition,
};
pub use corriere_core::{
    AcknowledgeMode, Body, Clock, Connection, ConnectionFactory, ConnectionId, Consumer,
    ConsumerOptions, Delivery, DeliveryMode, Destination, DestinationError, DestinationKind,
    Headers, JmsError, Message, MessageError, MessageId, NativeRecord, Priority, Producer,
    Properties, QueueBrowser, RedeliveryOverrides, Release, Schedule, Selector, SelectorError,
    SendOptions, Session, SlowConsumer, TemporaryDestination, Timestamp, Value, XaSession, Xid,
    with_session,
};

/// Subscribe to the broker's events, such as a new connection or a slow consumer.
///
/// ```
/// use corriere::core::advisory::{Advisory, AdvisoryTopic};
/// use corriere::core::{Destination, JmsError, Session};
///
/// async fn watch_consumers(session: &Session) -> Result<(), JmsError> {
///     let topic = AdvisoryTopic::Consumer.of(&Destination::queue("orders")?)?;
///     let advisories = session.create_consumer(&topic).await?;
///
///     while let Some(delivery) = advisories.receive().await? {
///         if let Some(Advisory::ConsumerOpened(consumer)) =
///             Advisory::from_message(delivery.message())
///         {
///             println!("{} consumes from {}", consumer.id, consumer.destination);
///         }
///     }
///     Ok(())
/// }
/// ```
pub mod advisory {
    pub use corriere_core::advisory::{
        Advisory, AdvisoryTopic, ConnectionDetails, ConsumerDetails,
    };
}

/// The bodies of a [`Message`].
pub mod message {
    pub use corriere_core::message::{
        BytesBody, BytesReader, BytesWriter, FromValue, MapBody, ObjectBody, StreamBody,
        StreamReader,
    };
}

/// The results of the two-phase commit of an [`XaSession`].
pub mod xa {
    pub use corriere_core::xa::{Vote, XaCode};
}
