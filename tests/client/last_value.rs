//! Tests redelivery from last-value destinations.

use corriere_broker::{BrokerConfig, DestinationPolicy};
use corriere_core::AcknowledgeMode::Client;
use corriere_core::{Destination, DestinationPattern, Message, SendOptions};

use crate::support::{
    TestBroker, broker_config, first_deliveries, nth, or_timeout, queue, receive_summaries,
};

#[tokio::test]
async fn superseded_last_value_message_is_discarded_instead_of_redelivered() {
    let policies = [
        DestinationPattern::queue("d"),
        DestinationPattern::topic("d"),
    ]
    .map(|pattern| DestinationPolicy {
        last_value_key: Some("key".to_owned()),
        ..DestinationPolicy::new(pattern.unwrap())
    });
    let broker = TestBroker::with_config(BrokerConfig {
        policies: policies.into(),
        ..broker_config()
    });
    for destination in [queue("d"), Destination::topic("d").unwrap()] {
        let session = broker.session(Client).await;
        let consumer = session.create_consumer(&destination).await.unwrap();
        for number in 1..=2 {
            let mut message = Message::from_text(format!("m{number}"));
            message.set_property("key", 7_i32).unwrap();
            or_timeout(session.send(&destination, &message, &SendOptions::default()))
                .await
                .unwrap();
        }
        assert_eq!(
            receive_summaries(&consumer, 2).await,
            first_deliveries(1..=2)
        );
        session.recover().await.unwrap();
        assert_eq!(receive_summaries(&consumer, 1).await, [nth("m2", 2)]);
        assert_eq!(broker.stats(&destination).discarded, 1);
    }
}
