//! A message store that is replicated across machines with Raft, using `openraft`.
//!
//! Each machine runs one [`Node`]. Only the leader runs a broker, on the [`ReplicatedStore`] that
//! [`Node::lead`] returns. The store proposes the broker's write batches as log entries, and
//! completes them once a majority has fsynced them. Every node applies the entries to its own
//! journal. When the node stops leading, the store fails, which stops the broker, and the caller
//! waits for the next term.
//!
//! ```no_run
//! use std::sync::Arc;
//!
//! use corriere_broker::internal::BrokerInternals;
//! use corriere_broker::{Broker, BrokerConfig};
//! use corriere_broker_journal::JournalOptions;
//! use corriere_broker_replication::{Node, Options};
//! use corriere_broker_store::fs::Disk;
//! use corriere_core::Clock;
//!
//! async fn run() -> Result<(), Box<dyn std::error::Error>> {
//!     let members = [
//!         "a=127.0.0.1:61620",
//!         "b=127.0.0.1:61621",
//!         "c=127.0.0.1:61622",
//!     ]
//!     .map(str::parse);
//!     let options = Options::new("a", members.into_iter().collect::<Result<_, _>>()?);
//!     let node = Node::start(Arc::new(Disk), JournalOptions::new("data/local"), options)?;
//!     loop {
//!         let store = Arc::new(node.lead().await?);
//!         let broker =
//!             Broker::start("local", BrokerConfig::default(), store, Clock::system())?;
//!         broker.failed().await;
//!     }
//! }
//! ```

mod client;
mod error;
mod network;
mod node;
mod options;
mod status;
mod storage;
mod store;
mod types;

pub use client::ClusterClient;
pub use error::Error;
pub use node::Node;
pub use options::LinkFaults;
pub use options::{Member, Options, Tls};
pub use status::{ClusterStatus, Condition, Integrity, MemberStatus, Role};
pub use storage::promote;
pub use store::ReplicatedStore;
