//! A store-and-forward bridge between two brokers. Bridges are the links of a network of brokers.
//!
//! A [`Bridge`] consumes messages from a source broker and sends them to a target broker. It
//! acknowledges a message only after the target has confirmed it. The bridge uses nothing but the
//! provider SPI and consumer advisories, so each of the two brokers can be embedded, a remote
//! Corriere broker or ActiveMQ.
//!
//! Applications usually configure bridges in `[broker.bridges.NAME]` tables instead of using this
//! crate.
//!
//! ```no_run
//! use corriere_broker_bridge::{Bridge, BridgeOptions, Peer};
//! use corriere_core::ConnectionFactory;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let rome = Peer::new("rome", ConnectionFactory::from_url("vm://rome")?)?;
//! let milan = Peer::new(
//!     "milan",
//!     ConnectionFactory::from_url("tcp://milan.example:61616")?,
//! )?;
//! let options = BridgeOptions {
//!     destinations: vec!["queue://orders.>".parse()?],
//!     ..BridgeOptions::default()
//! };
//! let bridge = Bridge::start(rome, milan, options);
//! bridge.stop().await;
//! # Ok(()) }
//! ```

mod bridge;
mod counters;
mod demand;
mod durable;
mod endpoint;
mod forwarder;
mod link;
mod listing;
mod options;
mod provenance;

pub use bridge::{Bridge, BridgeStatus};
pub use options::{BridgeOptions, InvalidName, Peer};
