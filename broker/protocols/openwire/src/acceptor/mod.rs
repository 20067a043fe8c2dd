//! A TCP server that exposes any provider to OpenWire clients.
//!
//! ```no_run
//! # use std::sync::Arc;
//! # use corriere_core::provider::Provider;
//! # use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
//! # async fn serve(broker: Arc<dyn Provider>) -> Result<(), Box<dyn std::error::Error>> {
//! let options = AcceptorOptions { broker_name: "local".into(), ..AcceptorOptions::default() };
//! let acceptor = Acceptor::bind("tcp://127.0.0.1:61616?maximumConnections=1000", broker, options).await?;
//! println!("listening on {}", acceptor.url());
//! // ...
//! acceptor.stop().await;
//! # Ok(())
//! # }
//! ```
//!
//! Each connection runs two tasks. The reader (`connection.rs`) submits commands to the provider in
//! frame order and queues the responses as they become ready. The writer (`writer.rs`) encodes and
//! sends the queued responses and deliveries. The acceptor depends only on the provider SPI, not on
//! the broker.

mod advisories;
mod close_reason;
mod cluster;
mod confirmations;
mod connection;
mod consumer_info;
mod cpp_values;
mod deliveries;
mod exceptions;
mod handlers;
mod inflating;
mod listener;
mod lost_sends;
mod protocol;
mod pulls;
mod reject;
mod shared;
mod shutdown;
mod suspended;
mod transactions;
#[cfg(feature = "udp")]
mod udp;
mod unacked;
mod undeliverable_log;
mod write_backlog;
mod writer;

pub use listener::Acceptor;
pub use protocol::OpenWire;
pub use shared::AcceptorOptions;
#[cfg(feature = "udp")]
pub use udp::{OpenWireUdp, fuzz_udp};
