//! A declarative framework for message-driven services, with its own broker: Spring JMS and ActiveMQ in one crate.
//!
//! ```no_run
//! // Needs the crate `serde` with `derive`.
//! use corriere::prelude::*;
//!
//! #[derive(Serialize, Deserialize)]
//! struct Order {
//!     id: u64,
//! }
//!
//! // A listener's argument is the payload, as JSON by default. Its return value is sent to `send_to`.
//! #[jms_listener(queue = "orders", send_to = "emails", concurrency = "1-8")]
//! async fn on_order(order: Order) -> Result<String, ListenerError> {
//!     // `Ok` acknowledges the message. After an error or a panic it is redelivered, and then dead-lettered.
//!     Ok(format!("Order {} is confirmed", order.id))
//! }
//!
//! #[corriere::main]
//! async fn main() -> Result<(), Error> {
//!     // Reads `config.toml` if there is one, and starts the broker, the beans and every listener.
//!     let app = Application::start().await?;
//!     app.template()?.convert_and_send_to("orders", &Order { id: 7 }).await?;
//!     app.run_until_shutdown().await
//! }
//! ```
//!
//! This program runs its own broker, in memory. In `config.toml`, `broker.data_directory = "data"` makes messages
//! survive a crash, and `connection_factories.default.url = "nats://localhost:4222"` selects another broker, here
//! with the feature `nats`.
//!
//! | To | See |
//! | --- | --- |
//! | Handle messages | [`jms_listener`], [`listener`], [`middleware`] |
//! | Send, receive or request a reply | [`templates::JmsTemplate`] |
//! | Give listeners a database pool or another service | [`bean`], [`Bean`] |
//! | Configure, start and stop | [`Application`], [`config`], [`listener_container`] |
//! | Test a listener | [`test`](macro@test), `testing` (feature `testing`) |
//! | Send in a database transaction | `sql` (feature `postgres`, `mysql` or `sqlite`) |
//! | Run a business process across several messages | [`saga`] |
//! | Run a function every night or every few seconds | [`scheduled`] |
//! | Watch the service and act on it in a browser | `console` (feature `console`) |
//! | Pause a listener; find, run, retry and delete messages and dead letters | [`service`] |
//! | Check health and inspect queues | [`observability`], `broker` |
//! | Use connections, sessions and consumers, as in JMS | [`core`] |
//! | Support another broker | The crates `corriere-provider-kit` and `corriere-conformance`, which are exempt from semver |

// Labels each optional item with its Cargo feature.
#![cfg_attr(docsrs, feature(doc_cfg))]

// These files list the supported API, item by item. Whatever else the other crates make public is internal. A type
// in the signature of a listed item must be listed too, unless that member is `#[doc(hidden)]`.

pub mod application;
#[cfg(feature = "asyncapi")]
pub mod asyncapi;
pub mod beans;
#[cfg(feature = "embedded")]
pub mod broker;
pub mod config;
#[cfg(feature = "console")]
pub mod console;
pub mod core;
mod features;
pub mod listener;
pub mod listener_container;
#[cfg(doctest)]
mod macro_examples;
pub mod middleware;
pub mod observability;
#[cfg(feature = "postgres")]
pub mod postgres;
pub mod prelude;
pub mod service;
#[cfg(feature = "sql")]
pub mod sql;
pub mod templates;
#[cfg(feature = "testing")]
pub mod testing;

pub use corriere_container::application::{Application, ApplicationBuilder, Error};
pub use corriere_container::beans::Bean;
pub use corriere_macros::{bean, jms_listener, jms_listeners, main, scheduled};
#[doc(hidden)]
pub use features::__private;
pub use features::{saga, test};
