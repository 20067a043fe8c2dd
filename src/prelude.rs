//! Commonly used types, traits and macros.
//!
//! `Serialize` and `Deserialize` are re-exported from serde. To derive them, add `serde` to your
//! dependencies.

#[cfg(feature = "embedded")]
pub use corriere_broker_host::BrokerAccess;
pub use corriere_container::application::{Application, Error};
pub use corriere_container::beans::Bean;
pub use corriere_container::job::Occurrence;
#[cfg(feature = "validation")]
pub use corriere_container::listener::Valid;
pub use corriere_container::listener::{
    Batch, Disposition, FromDelivery, Invocation, ListenerDef, ListenerError, OrListenerError,
    Payload, Reply, Shutdown, ShuttingDown, secs,
};
pub use corriere_core::{
    Delivery, Headers, Message, NativeRecord, Properties, Schedule, Selector, Session,
};
pub use corriere_macros::{jms_listener, jms_listeners};
#[cfg(any(feature = "prometheus", feature = "console"))]
pub use corriere_observability::ManagementAccess;
#[cfg(feature = "postgres")]
pub use corriere_sql::UsePgPool;
#[cfg(feature = "sql")]
pub use corriere_sql::saga::Saga;
#[cfg(feature = "sql")]
pub use corriere_sql::{BeginWrite, Inbox, SendInTransaction};
#[cfg(feature = "protobuf")]
pub use corriere_templates::Proto;
pub use corriere_templates::{JmsTemplate, Queue, ReceiveTimeout, TemplateError, Topic};
#[cfg(feature = "testing")]
pub use corriere_testing::TestApp;
pub use serde::{Deserialize, Serialize};
