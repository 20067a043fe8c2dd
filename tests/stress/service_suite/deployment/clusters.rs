//! Kafka and NATS, on one node or three.

use std::ops::Range;

use corriere_tests::kafka::Kafka;
use corriere_tests::nats::Nats;

use super::{Deployment, Fault};
use crate::service_suite::scenario::{Broker, Scenario};

/// Each instance gets a partition. Leadership returns to a restarted node, so that each node leads
/// some.
const KAFKA_CONFIG: &str = "num.partitions=3\nleader.imbalance.check.interval.seconds=5";

pub(crate) fn kafka() -> impl Deployment {
    Cluster::kafka(1)
}

pub(crate) fn three_kafka_nodes() -> impl Deployment {
    Cluster::kafka(3)
}

pub(crate) fn nats() -> impl Deployment {
    Cluster::nats(1)
}

pub(crate) fn three_nats_nodes() -> impl Deployment {
    Cluster::nats(3)
}

struct Cluster {
    servers: Servers,
    size: usize,
    /// The node that the next fault hits. With a queue for each scenario, every node leads
    /// something.
    victim: usize,
}

enum Servers {
    Kafka(Kafka),
    Nats(Nats),
}

impl Cluster {
    fn kafka(size: usize) -> Self {
        Self {
            servers: Servers::Kafka(Kafka::start(size, &std::env::temp_dir(), KAFKA_CONFIG)),
            size,
            victim: 0,
        }
    }

    fn nats(size: usize) -> Self {
        Self {
            servers: Servers::Nats(Nats::start(size, "")),
            size,
            victim: 0,
        }
    }

    fn nodes(&self, fault: Fault) -> Range<usize> {
        match fault {
            Fault::Restart | Fault::Silence | Fault::Failover => 0..self.size,
            Fault::KillNode | Fault::FreezeNode => self.victim..self.victim + 1,
        }
    }
}

impl Deployment for Cluster {
    fn broker(&self) -> Broker {
        match self.servers {
            Servers::Kafka(_) => Broker::Kafka,
            Servers::Nats(_) => Broker::Nats,
        }
    }

    fn prepare(&self, scenario: &Scenario) -> String {
        let lease = scenario.lease_millis();
        match &self.servers {
            Servers::Kafka(kafka) => {
                format!(
                    "{}?kafka.session.timeout.ms={lease}&kafka.heartbeat.interval.ms=1000",
                    kafka.url()
                )
            }
            Servers::Nats(nats) => format!("{}?nats.ackWait={lease}", nats.url()),
        }
    }

    fn faults(&self) -> &'static [Fault] {
        if self.size == 1 {
            &[Fault::Restart]
        } else {
            &[Fault::Silence, Fault::KillNode, Fault::FreezeNode]
        }
    }

    fn begin(&mut self, fault: Fault) {
        for node in self.nodes(fault) {
            match (&mut self.servers, fault) {
                (Servers::Kafka(kafka), Fault::Restart | Fault::KillNode) => kafka.kill(node),
                (Servers::Kafka(kafka), _) => kafka.pause(node),
                (Servers::Nats(nats), Fault::Restart | Fault::KillNode) => nats.kill(node),
                (Servers::Nats(nats), _) => nats.pause(node),
            }
        }
    }

    fn end(&mut self, fault: Fault) {
        for node in self.nodes(fault) {
            match (&mut self.servers, fault) {
                (Servers::Kafka(kafka), Fault::Restart | Fault::KillNode) => kafka.restart(node),
                (Servers::Kafka(kafka), _) => kafka.resume(node),
                (Servers::Nats(nats), Fault::Restart | Fault::KillNode) => nats.restart(node),
                (Servers::Nats(nats), _) => nats.resume(node),
            }
        }
        self.victim = (self.victim + 1) % self.size;
    }
}
