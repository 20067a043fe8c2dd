//! Tests that selectors and message groups keep working after a broker restart or crash.

use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Client};
use corriere_core::provider::Cause;
use corriere_core::{
    ConnectionFactory, Consumer, ConsumerOptions, Destination, Message, Release, SendOptions,
};

use crate::durability::support::{RunningBroker, Shutdown, TestEnv, next, or_timeout, queue, text};

const SHUTDOWNS: [Shutdown; 3] = [Shutdown::Stop, Shutdown::Kill, Shutdown::PowerCut(7)];

/// Sends one message per entry of `texts`, using the first letter of the text as the `JMSXGroupID`.
async fn send_grouped(broker: &RunningBroker, to: &Destination, texts: &[&str]) {
    let session = broker.session(Auto).await;
    for text in texts {
        let mut message = Message::from_text(*text);
        message.set_property("JMSXGroupID", &text[..1]).unwrap();
        or_timeout(session.send(to, &message, &SendOptions::default()))
            .await
            .unwrap();
    }
}

async fn expect_only(consumer: &Consumer, texts: &[&str]) {
    for expected in texts {
        assert_eq!(text(next(consumer).await.message()), *expected);
    }
    assert!(
        or_timeout(consumer.receive_no_wait())
            .await
            .unwrap()
            .is_none()
    );
}

#[tokio::test]
async fn durable_subscription_keeps_its_selector_after_a_restart() {
    let topic = Destination::topic("t").unwrap();
    let subscribe = async |broker: &RunningBroker| {
        let factory =
            ConnectionFactory::from_url(&format!("vm://{}?jms.clientID=c", broker.broker.name()))
                .unwrap();
        let connection = factory.create_connection().await.unwrap();
        connection.start().unwrap();
        let options = ConsumerOptions::default()
            .with_selector(corriere_core::Selector::parse("JMSXGroupID = 'a'").unwrap());
        let session = connection.create_session(Auto).await.unwrap();
        session
            .create_durable_consumer_with(&topic, "s", &options)
            .await
            .unwrap()
    };
    for shutdown in SHUTDOWNS {
        let mut env = TestEnv::simulated();
        let mut broker = env.start();
        subscribe(&broker).await.close().await.unwrap();
        for texts in [["b1", "a1"], ["b2", "a2"]] {
            send_grouped(&broker, &topic, &texts).await;
            broker = env.restart(broker, shutdown);
        }
        expect_only(&subscribe(&broker).await, &["a1", "a2"]).await;
        broker.stop();
    }
}

#[tokio::test]
async fn redelivery_delay_still_blocks_its_message_group_after_a_restart() {
    for shutdown in SHUTDOWNS {
        let (mut env, q, delay) = (TestEnv::simulated(), queue("q"), Duration::from_secs(60));
        let broker = env.start();
        send_grouped(&broker, &q, &["a1", "a2"]).await;
        let consumer = broker.consumer(Client, &q).await;
        let release = Release::Redeliver {
            delay: Some(delay),
            cause: Cause::failure("failed"),
        };
        next(&consumer).await.release(release).await.unwrap();
        send_grouped(&broker, &q, &["b1"]).await;
        let broker = env.restart(broker, shutdown);
        let consumer = broker.consumer(Auto, &q).await;
        expect_only(&consumer, &["b1"]).await;
        env.clock.advance(delay);
        expect_only(&consumer, &["a1", "a2"]).await;
        broker.stop();
    }
}
