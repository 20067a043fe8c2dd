//! Runs the broker in the test process on a simulated file system. Clients connect over `vm:` and
//! `tcp:`. To simulate a crash, the file system discards all further writes from the running
//! broker.

use std::sync::Arc;
use std::time::Duration;

use corriere::broker::Broker;
use corriere::core::Clock;
use corriere_broker::BrokerConfig;
use corriere_broker::internal::BrokerInternals;
use corriere_broker_journal::{JournalOptions, JournalStore};
use corriere_broker_openwire::acceptor::{Acceptor, AcceptorOptions};
use corriere_broker_simulation::{CrashMode, SimFileSystem};
use corriere_core::RedeliveryPolicy;
use corriere_tests::fault_proxy::BrokerAddress;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::{Shutdown, check_conserved};
use crate::chaos::broker_stats::{self, QueueStats};
use crate::chaos::oracle::Oracle;

pub(super) const NAME: &str = "chaos";

#[derive(Debug)]
pub(crate) struct InProcess {
    pub(super) address: BrokerAddress,
    instance: Mutex<Instance>,
}

#[derive(Debug)]
struct Instance {
    files: SimFileSystem,
    broker: Broker,
    acceptor: Acceptor,
}

impl InProcess {
    pub(crate) async fn start() -> Self {
        let address = BrokerAddress::default();
        let instance = Instance::start(SimFileSystem::new(), &address).await;
        Self {
            address,
            instance: Mutex::new(instance),
        }
    }

    pub(super) async fn stats(&self) -> Vec<QueueStats> {
        broker_stats::collect(&self.instance.lock().await.broker)
    }

    pub(super) async fn restart(&self, shutdown: Shutdown, oracle: &Oracle) {
        let mut instance = self.instance.lock().await;
        self.address.set(None);
        let files = match shutdown {
            Shutdown::Graceful => instance.stop(oracle).await,
            Shutdown::Kill => instance.crash(CrashMode::Process, oracle).await,
            Shutdown::PowerCut { seed } => {
                instance.crash(CrashMode::PowerCut { seed }, oracle).await
            }
        };
        *instance = Instance::start(files, &self.address).await;
        oracle.toggle_broker();
    }
}

impl Instance {
    async fn start(files: SimFileSystem, address: &BrokerAddress) -> Self {
        let redelivery = RedeliveryPolicy::default()
            .with_maximum_redeliveries(None)
            .with_initial_delay(Duration::from_millis(5))
            .with_delay(Duration::from_millis(5));
        let config = BrokerConfig {
            memory_limit: 1 << 20,
            redelivery,
            ..BrokerConfig::default()
        };
        let mut options = JournalOptions::new("/chaos");
        options.max_file_length = 1 << 20;
        options.checkpoint_size = 4 << 20;
        options.cleanup_interval = Duration::from_secs(1);

        // Fsync acks before confirming them, so that a power failure cannot lose a confirmed ack.
        options.ack_sync = true;
        let store = Arc::new(files.clone());
        let store = spawn_blocking(move || JournalStore::open(store, options))
            .await
            .unwrap();
        let store = store.unwrap_or_else(|error| panic!("cannot open the store: {error}"));
        let broker = Broker::start(NAME, config, Arc::new(store), Clock::system()).unwrap();
        let options = AcceptorOptions {
            broker_name: NAME.into(),
            ..AcceptorOptions::default()
        };
        let acceptor = Acceptor::bind("tcp://127.0.0.1:0", Arc::new(broker.clone()), options)
            .await
            .unwrap();
        address.set(Some(acceptor.local_address()));
        Self {
            files,
            broker,
            acceptor,
        }
    }

    /// Stops the broker gracefully. Returns the file system to use for the restart, which contains
    /// only the synced data.
    async fn stop(&self, oracle: &Oracle) -> SimFileSystem {
        check_conserved(&broker_stats::collect(&self.broker), oracle);
        oracle.record_graceful_stop();
        self.acceptor.stop().await;
        self.stop_broker().await;
        self.files.crash(CrashMode::OnlySynced)
    }

    /// Simulates a crash and returns the surviving files. The file system crashes before the broker
    /// is stopped, so that writes made during shutdown are discarded.
    async fn crash(&self, mode: CrashMode, oracle: &Oracle) -> SimFileSystem {
        oracle.toggle_broker();
        let files = self.files.crash(mode);
        // Stop the broker before the acceptor, so that connected clients see their pending requests
        // fail.
        self.stop_broker().await;
        self.acceptor.stop().await;
        files
    }

    async fn stop_broker(&self) {
        let broker = self.broker.clone();
        spawn_blocking(move || broker.stop()).await.unwrap();
    }
}
