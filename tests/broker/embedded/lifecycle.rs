//! Tests of broker startup, naming, connections, timers and shutdown.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use corriere_broker::internal::BrokerInternals;
use corriere_broker::{Broker, BrokerConfig, DestinationPolicy, StartError};
use corriere_broker_simulation::FakeStore;
use corriere_broker_store::{MemoryStore, MessageStore};
use corriere_core::provider::{
    AckKind, Capability, Cause, Command, Provider, ProviderError, provider_for,
};
use corriere_core::{Clock, ConnectionFactory, DestinationPattern, Timestamp};

use crate::support::*;

#[tokio::test]
async fn message_is_sent_delivered_and_acknowledged() {
    let broker = start("whole_way");
    let (connection, sink) = connect("whole_way").await;
    assert_eq!(connection.submit(send(message(1))).await, DONE);
    assert_eq!(sink.sequences(), [1]);
    assert_eq!(
        connection.submit(acknowledge(1, AckKind::Standard)).await,
        DONE
    );
    let counts = broker.counts(&orders()).unwrap();
    assert_eq!(
        (counts.enqueued, counts.acknowledged, counts.pending),
        (1, 1, 0)
    );
    assert_eq!(
        (broker.destinations(), broker.memory_used()),
        (vec![orders()], 0)
    );
}

#[tokio::test]
async fn commands_complete_synchronously_with_the_in_memory_store() {
    let _broker = start("known");
    let (connection, _sink) = connect("known").await;
    for command in [send(message(1)), acknowledge(1, AckKind::Standard)] {
        let receipt = pin!(connection.submit(command));
        let mut context = Context::from_waker(Waker::noop());
        assert_eq!(receipt.poll(&mut context), Poll::Ready(DONE));
    }
}

#[tokio::test]
async fn broker_name_cannot_be_reused_until_the_broker_is_dropped() {
    let broker = start("taken");
    let try_start = || {
        Broker::start(
            "taken",
            BrokerConfig::default(),
            Arc::new(MemoryStore),
            Clock::system(),
        )
    };
    assert_eq!(
        try_start().unwrap_err(),
        StartError::NameInUse {
            name: "taken".to_owned()
        }
    );

    let (connection, _sink) = connect("taken").await;
    drop(broker);
    assert!(
        try_start().is_err(),
        "the connection should keep the broker alive"
    );

    drop(connection);
    try_start().unwrap().stop();
    let next = try_start().unwrap();
    assert_eq!(next.name(), "taken");
}

#[tokio::test]
async fn startup_fails_if_two_destination_policies_have_the_same_pattern() {
    let queues = |names: &str| DestinationPolicy::new(DestinationPattern::queue(names).unwrap());
    let topics = DestinationPolicy::new(DestinationPattern::topic("shop.>").unwrap());
    let start = |policies| {
        let config = BrokerConfig {
            policies,
            ..BrokerConfig::default()
        };
        Broker::start("policed", config, Arc::new(MemoryStore), Clock::system())
    };
    let error = start(vec![
        queues("shop.>"),
        queues("shop.*"),
        topics.clone(),
        queues("shop.>"),
    ])
    .unwrap_err();
    let pattern = "queue://shop.>".to_owned();
    assert_eq!(
        error,
        StartError::DuplicatePattern {
            name: "policed".to_owned(),
            pattern
        }
    );

    let text = "broker `policed` has more than one policy for pattern `queue://shop.>`";
    assert_eq!(error.to_string(), text);
    start(vec![queues("shop.>"), queues("shop.*"), topics])
        .unwrap()
        .stop();
}

#[tokio::test]
async fn error_for_an_unknown_broker_name_lists_the_running_brokers() {
    let _broker = start("running");
    let error = provider_for("vm", "//runing").unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains("vm://runing") && text.contains("`running`"),
        "{text}"
    );
}

#[test]
fn broker_fails_to_start_outside_a_tokio_runtime() {
    let started = Broker::start(
        "nowhere",
        BrokerConfig::default(),
        Arc::new(MemoryStore),
        Clock::system(),
    );
    assert_eq!(
        started.unwrap_err(),
        StartError::NoRuntime {
            name: "nowhere".to_owned()
        }
    );
}

#[tokio::test]
async fn client_id_can_be_used_by_only_one_connection_at_a_time() {
    let broker = start("client_ids");
    let open = || broker.connect(options(Some("billing")), Arc::new(Sink::default()));
    let first = open().await.unwrap();
    assert!(matches!(
        open().await,
        Err(ProviderError::ClientIdInUse { .. })
    ));
    drop(first);
    let second = open().await.unwrap();
    assert_eq!(second.submit(Command::Close).await, DONE);
    open().await.unwrap();
}

#[tokio::test]
async fn any_credentials_are_accepted_if_no_users_are_configured() {
    let broker = start("users");
    for url in [
        "vm://users?jms.userName=ann",
        "vm://users?jms.password=secret",
    ] {
        let connection = ConnectionFactory::from_url(url)
            .unwrap()
            .create_connection()
            .await
            .unwrap();
        assert!(
            !connection.capabilities().has(Capability::Authentication),
            "{url}"
        );
    }
    broker
        .connect(options(Some("billing")), Arc::new(Sink::default()))
        .await
        .unwrap();
}

#[tokio::test]
async fn stopping_the_broker_fails_all_pending_and_subsequent_commands() {
    let store = FakeStore::stalled();
    let dyn_store = Arc::clone(&store) as Arc<dyn MessageStore>;
    let broker = Broker::start(
        "stopped",
        BrokerConfig::default(),
        dyn_store,
        Clock::system(),
    )
    .unwrap();
    let (connection, sink) = connect("stopped").await;
    let unconfirmed = connection.submit(send(message(1)));
    broker.stop();
    assert_eq!(
        with_timeout(unconfirmed).await,
        Err(ProviderError::ConnectionLost)
    );
    assert!(sink.is_lost());

    let stopped = ProviderError::Stopped {
        broker: "stopped".to_owned(),
        reason: "shutdown was requested".to_owned(),
    };
    assert_eq!(
        connection.submit(send(message(2))).await,
        Err(stopped.clone())
    );
    assert_eq!(
        connection.submit(Command::Close).await,
        Err(stopped.clone())
    );

    let error = broker
        .connect(options(None), Arc::new(Sink::default()))
        .await
        .unwrap_err();
    assert_eq!(error, stopped);
    store.complete_held(&Ok(()));
    assert!(sink.sequences().is_empty());
    start("stopped").stop();
}

#[tokio::test]
async fn message_is_redelivered_exactly_when_the_redelivery_delay_ends() {
    let clock = Clock::manual(Timestamp(1_000));
    let _broker = Broker::start(
        "on_time",
        BrokerConfig::default(),
        Arc::new(MemoryStore),
        clock.clone(),
    )
    .unwrap();
    let (connection, sink) = connect("on_time").await;
    assert_eq!(connection.submit(send(message(1))).await, DONE);

    for count in 2..=4 {
        let failed = AckKind::Redelivered {
            delay: None,
            cause: Cause::failure("E1"),
        };
        assert_eq!(
            connection.submit(acknowledge(count - 1, failed)).await,
            DONE
        );
        clock.advance(Duration::from_millis(999));
        tokio::task::yield_now().await;
        assert_eq!(sink.sequences().len() as u64, count - 1);
        clock.advance(Duration::from_millis(1));
        sink.wait_for(count as usize).await;
    }
}

#[tokio::test]
async fn timer_is_rescheduled_when_an_earlier_deadline_is_added() {
    let clock = Clock::manual(Timestamp(1_000));
    let broker = Broker::start(
        "earlier",
        BrokerConfig::default(),
        Arc::new(MemoryStore),
        clock.clone(),
    )
    .unwrap();
    let (connection, sink) = connect("earlier").await;
    let mut late = message(1);
    late.headers_mut().expiration = Some(Timestamp(1_000_000));
    assert_eq!(connection.submit(send(late)).await, DONE);

    tokio::task::yield_now().await;
    let failed = AckKind::Redelivered {
        delay: Some(Duration::from_secs(2)),
        cause: Cause::failure("E1"),
    };
    assert_eq!(connection.submit(acknowledge(1, failed)).await, DONE);
    clock.advance(Duration::from_secs(2));
    sink.wait_for(2).await;
    assert_eq!(broker.counts(&orders()).unwrap().redelivered, 1);
}
