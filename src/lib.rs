//! Corriere: a declarative framework for message-driven services, with an embedded broker.
//!
//! Annotate functions to turn them into listeners, send messages with a `JmsTemplate`, and configure both in
//! a TOML file. Most programs only need `use corriere::prelude::*;`.
//!
//! Start with the attributes [`jms_listener`], [`bean`], [`main`] and [`test`](macro@test). [`Application`]
//! manages startup and shutdown. [`core`] is the low-level API, modelled on Jakarta Messaging: messages,
//! destinations, connections, sessions, producers and consumers.
//!
//! The test kit requires the `testing` feature. Enable it under `[dev-dependencies]`.

pub use corriere_container::application::{
    Application, ApplicationBuilder, Error, PlannedListener, ValidationReport,
};
#[cfg(feature = "asyncapi")]
pub use corriere_container::asyncapi;
pub use corriere_container::beans::{Bean, BeanBuildError, BeanError, Beans};
#[cfg(feature = "testing")]
pub use corriere_container::testing;
pub use corriere_container::{
    application, beans, config, listener, listener_container, middleware, observability,
};
pub use corriere_core as core;
pub use corriere_macros::{bean, jms_listener, jms_listeners, main, test};
pub use corriere_templates as templates;

/// The embedded broker.
#[cfg(feature = "embedded")]
pub use corriere_broker as broker;

/// The admin API and web console of the embedded broker.
#[cfg(feature = "admin")]
pub use corriere_admin as admin;

/// Networking support shared by all wire protocols: connection limits, TLS and user accounts.
#[cfg(feature = "openwire")]
pub use corriere_net as net;

/// OpenWire, the wire protocol of ActiveMQ.
#[cfg(feature = "openwire")]
pub use corriere_openwire as openwire;

/// The transactional outbox and inbox, the SQL message store, and a re-export of `sqlx`.
#[cfg(feature = "sql")]
pub use corriere_sql as sql;

/// Commonly used types, traits and macros.
///
/// `Serialize` and `Deserialize` are re-exported from serde. To derive them, add `serde` to your
/// dependencies.
pub mod prelude {
    pub use corriere_container::application::{Application, Error};
    pub use corriere_container::beans::Bean;
    #[cfg(feature = "validation")]
    pub use corriere_container::listener::Valid;
    pub use corriere_container::listener::{
        Batch, Disposition, FromDelivery, Invocation, ListenerDef, ListenerError, OrListenerError, Payload,
        Reply, secs,
    };
    #[cfg(feature = "testing")]
    pub use corriere_container::testing::TestApp;
    pub use corriere_core::{Delivery, Headers, Message, Properties, Schedule, Selector, Session};
    pub use corriere_macros::{jms_listener, jms_listeners};
    #[cfg(feature = "sql")]
    pub use corriere_sql::{BeginWrite, Inbox, SendInTransaction};
    pub use corriere_templates::{JmsTemplate, Queue, ReceiveTimeout, TemplateError, Topic};
    pub use serde::{Deserialize, Serialize};
}

/// Support for macro-generated code. Not public API.
#[doc(hidden)]
pub mod __private {
    pub use corriere_container::__private::*;
}
