//! Confirmations of sends. librdkafka's mock cluster injects the errors that a real node returns
//! only in a race.

use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::mocking::MockCluster;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::support::{TIMEOUT, connect, send};

/// The leader of a new partition can become ready between a producer's first two batches.
#[tokio::test(flavor = "multi_thread")]
async fn rejected_first_send_is_not_confirmed_by_the_success_of_the_second() {
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("new", 1, 1).unwrap();
    let servers = cluster.bootstrap_servers();
    let session = connect(&format!("kafka://{servers}?kafka.batch.num.messages=1"))
        .await
        .unwrap();
    let rejection = RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_LEADER_FOR_PARTITION;
    cluster.request_errors(RDKafkaApiKey::Produce, &[rejection]);
    // The delay lets the second batch leave before the rejection arrives. If it does not, both are
    // stored.
    cluster
        .broker_round_trip_time(1, Duration::from_millis(50))
        .unwrap();

    let (first, second) = tokio::join!(send(&session, "new", "1"), send(&session, "new", "2"));

    let consumer: BaseConsumer = ClientConfig::new()
        .set("bootstrap.servers", servers)
        .create()
        .unwrap();
    let (_, stored) = consumer.fetch_watermarks("new", 0, TIMEOUT).unwrap();
    let confirmed = i64::from(first.is_ok()) + i64::from(second.is_ok());
    assert!(
        (1..=stored).contains(&confirmed),
        "{stored} stored after {first:?} and {second:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_topics_do_not_delay_the_sends_to_another() {
    let cluster = MockCluster::new(2).unwrap();
    for (topic, leader) in [("leaderless", 2), ("undeclared", 1), ("free", 1)] {
        cluster.create_topic(topic, 1, 2).unwrap();
        cluster.partition_leader(topic, 0, Some(leader)).unwrap();
    }
    let session = connect(&format!("kafka://{}", cluster.bootstrap_servers()))
        .await
        .unwrap();
    send(&session, "leaderless", "0").await.unwrap();
    // One send waits for its confirmation, and the other for its topic's metadata.
    cluster.broker_down(2).unwrap();
    cluster
        .topic_error(
            "undeclared",
            RDKafkaRespErr::RD_KAFKA_RESP_ERR_LEADER_NOT_AVAILABLE,
        )
        .unwrap();

    tokio::select! {
        biased;
        result = send(&session, "leaderless", "1") => panic!("the send without a leader ended first: {result:?}"),
        result = send(&session, "undeclared", "1") => panic!("the send without metadata ended first: {result:?}"),
        result = send(&session, "free", "1") => result.unwrap(),
    }
}
