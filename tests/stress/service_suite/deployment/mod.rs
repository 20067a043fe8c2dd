//! The servers on which the service runs. To add a deployment, implement [`Deployment`] and name it
//! among the tests.

mod clusters;
mod openwire;
mod postgres;
mod rabbitmq;

use std::net::TcpStream;
use std::time::{Duration, Instant};

use corriere_tests::client_helpers::HANG_TIMEOUT;
use corriere_tests::databases::Database;

pub(super) use self::clusters::{kafka, nats, three_kafka_nodes, three_nats_nodes};
pub(super) use self::openwire::{activemq, artemis, corriere};
pub(super) use self::postgres::{pgbouncer, postgres, promoted_replica, start_database};
pub(super) use self::rabbitmq::{native_quorum_queues, rabbitmq};
use super::scenario::{Broker, Scenario};

#[derive(Clone, Copy, Debug)]
pub(crate) enum Fault {
    Restart,
    /// The work must continue without one node of a cluster.
    KillNode,
    FreezeNode,
    /// No server answers, until the health of each instance says so.
    Silence,
    /// After such a silence, a replica takes the place of the database.
    Failover,
}

/// Servers that the scenarios of a test share. The methods block the test's own thread, and not the
/// runtime's.
pub(crate) trait Deployment {
    fn broker(&self) -> Broker;

    /// Creates what the scenario needs, and returns its connection URL.
    fn prepare(&self, scenario: &Scenario) -> String;

    /// Returns the database server, if the queues are in one.
    fn database(&self) -> Option<&Database> {
        None
    }

    /// Returns the faults that the suite injects in turn.
    fn faults(&self) -> &'static [Fault] {
        &[Fault::Restart]
    }

    fn begin(&mut self, fault: Fault);

    /// Returns when the servers accept connections again.
    fn end(&mut self, fault: Fault);
}

fn wait_for_port(port: u16) {
    let start = Instant::now();
    while TcpStream::connect(("127.0.0.1", port)).is_err() {
        assert!(
            start.elapsed() < HANG_TIMEOUT,
            "no server listens on port {port}"
        );
        std::thread::sleep(Duration::from_millis(100));
    }
}
