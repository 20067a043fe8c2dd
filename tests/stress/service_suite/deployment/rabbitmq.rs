//! RabbitMQ, with queues that the service or a native client declares.

use corriere_tests::rabbitmq::RabbitMq;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use super::{Deployment, Fault};
use crate::service_suite::scenario::{Broker, Scenario};

pub(crate) fn rabbitmq() -> impl Deployment {
    Server {
        node: start_node(),
        has_native_queues: false,
    }
}

/// On RabbitMQ 4, such a queue discards a message after 20 returns.
pub(crate) fn native_quorum_queues() -> impl Deployment {
    assert!(
        std::env::var_os("CORRIERE_RABBITMQ4").is_some(),
        "CORRIERE_RABBITMQ4 must name an installation"
    );
    Server {
        node: start_node(),
        has_native_queues: true,
    }
}

fn start_node() -> RabbitMq {
    RabbitMq::start(1, &std::env::temp_dir(), "heartbeat = 8")
}

struct Server {
    node: RabbitMq,
    has_native_queues: bool,
}

impl Server {
    async fn declare(&self, scenario: &Scenario) -> lapin::Result<()> {
        let mut arguments = FieldTable::default();
        arguments.insert(
            "x-queue-type".into(),
            AMQPValue::LongString("quorum".into()),
        );
        if let Some(limit) = scenario.delivery_limit {
            arguments.insert("x-delivery-limit".into(), AMQPValue::LongInt(limit));
        }
        let url = self.node.url(0).replace("rabbitmq", "amqp");
        let connection =
            lapin::Connection::connect(&url, lapin::ConnectionProperties::default()).await?;
        let channel = connection.create_channel().await?;
        channel
            .queue_declare(
                scenario.name.as_str().into(),
                QueueDeclareOptions::durable(),
                arguments,
            )
            .await?;
        Ok(())
    }
}

impl Deployment for Server {
    fn broker(&self) -> Broker {
        Broker::RabbitMq
    }

    fn prepare(&self, scenario: &Scenario) -> String {
        if self.has_native_queues || scenario.delivery_limit.is_some() {
            block_in_place(|| Handle::current().block_on(self.declare(scenario))).unwrap();
        }
        self.node.url(0)
    }

    fn begin(&mut self, _: Fault) {
        self.node.control(0, "stop_app");
    }

    fn end(&mut self, _: Fault) {
        self.node.control(0, "start_app");
    }
}
