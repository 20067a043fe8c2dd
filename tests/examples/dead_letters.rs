//! Reads dead-lettered messages from an example program's data directory after the program has
//! exited.

use std::path::Path;
use std::sync::Arc;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig};
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_store::fs::Disk;
use corriere_core::{Clock, Destination, Message};

/// Opens the broker journal in the data directory `data` and returns all messages on `queue`. The
/// example that owns the directory must have exited.
pub(crate) fn on_queue(data: &Path, queue: &str) -> Vec<Arc<Message>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let store =
            JournalStore::open(Arc::new(Disk), JournalOptions::new(data.join("local"))).unwrap();
        // Broker names must be unique within a process, and tests run concurrently.
        let name = format!(
            "reading-{}",
            data.to_string_lossy()
                .replace(|c: char| !c.is_ascii_alphanumeric(), "-")
        );
        let broker = Broker::start(
            &name,
            BrokerConfig::default(),
            Arc::new(store),
            Clock::system(),
        )
        .unwrap();
        let mut browse = broker.browse(&Destination::queue(queue).unwrap());
        let mut messages = Vec::new();
        while let Some(message) = browse.next().await {
            messages.push(message.unwrap());
        }
        broker.stop();
        messages
    })
}
