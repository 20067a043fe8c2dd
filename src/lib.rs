//! A declarative framework for message-driven services and background jobs, on PostgreSQL, Kafka,
//! RabbitMQ, NATS, ActiveMQ or its own broker.
//!
//! # The model
//!
//! ```text
//!            sends             delivers              Ok
//! template --------> queue ---------------> listener ----> acknowledged
//!                      ^                      |  |
//!                      +---- Err: retry ------+  +-------> dead-letter queue
//!                                            Err, for the last time
//! ```
//!
//! Your code sends a message with a **template**, which is a client that is cheap to clone. A
//! **broker** keeps the message in a named **queue** until a listener has handled it. A
//! **listener** is a function that you write.
//!
//! - If the listener returns `Ok`, the message is **acknowledged** and leaves the queue.
//! - If the listener returns an error or panics, the message is **retried**, by default six times.
//! - If the last retry also fails, the message becomes a **dead letter**. It moves to a dead-letter
//!   queue, where you can inspect it and retry it.
//!
//! A process can crash after a listener has done its work, but before the message is acknowledged.
//! The broker then delivers the message again. A listener must therefore be idempotent: it must be
//! safe to handle the same message twice.
//!
//! The names come from JMS, Java's standard for messaging. You do not need to know JMS to use
//! Corriere.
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
//! // A listener's argument is the payload, as JSON by default.
//! // Its return value is sent to `send_to`.
//! #[jms_listener(queue = "orders", send_to = "emails", concurrency = "1-8")]
//! async fn on_order(order: Order) -> Result<String, ListenerError> {
//!     // `Ok` acknowledges the message. After an error or a panic, it is retried.
//!     Ok(format!("Order {} is confirmed", order.id))
//! }
//!
//! #[corriere::main]
//! async fn main() -> Result<(), Error> {
//!     // Reads `config.toml` if there is one, and starts the broker and the listeners.
//!     let app = Application::start().await?;
//!     app.template()?
//!         .convert_and_send_to("orders", &Order { id: 7 })
//!         .await?;
//!
//!     app.run_until_shutdown().await
//! }
//! ```
//!
//! # Brokers
//!
//! The program above runs an embedded broker, which stores its messages in the directory `data`.
//! They survive a restart and a crash.
//!
//! To use another broker, enable its Cargo feature and set `connection_factories.default.url`. Your
//! listeners and templates stay the same.
//!
//! | Broker | URL | Cargo feature |
//! | --- | --- | --- |
//! | Embedded in your process | `vm://local` | `embedded` (default) |
//! | PostgreSQL | `postgres://user:password@host/db` | `postgres` |
//! | Kafka | `kafka://host:9092?kafka.group.id=shop.{destination}` | `kafka` |
//! | RabbitMQ | `rabbitmq://host:5672` | `rabbitmq` |
//! | NATS JetStream | `nats://host:4222` | `nats` |
//! | ActiveMQ Classic, Artemis or a Corriere server | `tcp://host:61616` | `activemq` |
//!
//! # The guide
//!
//! The guide is in the folder `docs` of Corriere's repository, where `README.md` lists its
//! chapters. Begin with these chapters:
//!
//! | Chapter | File |
//! | --- | --- |
//! | Getting started | `docs/guide/getting-started.md` |
//! | Concepts | `docs/guide/concepts.md` |
//! | Tutorial: from orders to e-mails | `docs/guide/tutorial.md` |
//! | Background work with PostgreSQL | `docs/reference/postgresql.md` |
//! | Errors and redelivery | `docs/guide/errors.md` |
//! | Choosing a broker | `docs/guide/providers.md` |
//!
//! The configuration reference, `docs/configuration.md`, has every key of `config.toml` with its
//! default.
//!
//! # Where to find what
//!
//! | To | See |
//! | --- | --- |
//! | Handle messages | [`jms_listener`], [`listener`], [`middleware`] |
//! | Send, receive or request a reply | [`templates::JmsTemplate`] |
//! | Give listeners a shared value (a *bean*), such as a database pool | [`bean`], [`Bean`] |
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

// These modules list the supported API, item by item. Any other public item of Corriere's crates is
// internal. If a type appears in the signature of a listed item, the type must be listed too,
// unless the member that uses it is `#[doc(hidden)]`.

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
