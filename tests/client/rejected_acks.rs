//! Tests how the client handles an ack that the broker rejects.
//!
//! The tests connect to the embedded broker `NAME` through `misaddressing://NAME`. This provider
//! forces a rejection by addressing the first ack of each transaction to an unknown subscription.

use std::collections::BTreeSet;
use std::sync::Mutex;

use corriere_core::AcknowledgeMode::Transacted;
use corriere_core::provider::{Command, ProviderConnection, ProviderScheme, Receipt};
use corriere_core::{ConnectionFactory, JmsError, SubscriptionId};
use corriere_tests::interceptor::{Interceptor, intercepted_provider};

use crate::support::{
    TestBroker, first, first_deliveries, nth, or_timeout, queue, receive_summaries, send_text,
};

#[tokio::test]
async fn commit_fails_and_rolls_back_if_the_broker_rejects_an_ack() {
    let broker = TestBroker::start();
    let (q, other, out) = (queue("q"), queue("other"), queue("out"));
    broker.send_numbered(&q, 2).await;
    broker.send_numbered(&other, 2).await;
    let factory =
        ConnectionFactory::from_url(&format!("misaddressing://{}", broker.broker.name())).unwrap();
    let connection = factory.create_connection().await.unwrap();
    connection.start().unwrap();
    let session = connection.create_session(Transacted).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    let other_consumer = session.create_consumer(&other).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 1).await,
        first_deliveries(1..=1)
    );
    assert_eq!(
        receive_summaries(&other_consumer, 1).await,
        first_deliveries(1..=1)
    );
    for number in 0..10 {
        send_text(&session, &out, &format!("m{number}")).await;
    }
    let error = or_timeout(session.commit()).await.unwrap_err();
    assert!(
        matches!(error, JmsError::TransactionRolledBack { .. }),
        "{error:?}"
    );
    assert!(error.to_string().contains("subscription"), "{error}");
    assert_eq!(
        broker.stats(&out).enqueued,
        0,
        "none of the sends may be committed"
    );
    for (name, consumer) in [(&q, &consumer), (&other, &other_consumer)] {
        assert_eq!(
            broker.stats(name).acknowledged,
            0,
            "{name}: the message must stay unacknowledged"
        );
        assert_eq!(
            receive_summaries(consumer, 2).await,
            [nth("m1", 2), first("m2")],
            "{name}"
        );
    }
    session.rollback().await.unwrap();

    // A send-only transaction has no ack to reject, so it commits.
    send_text(&session, &out, "the next transaction").await;
    or_timeout(session.commit()).await.unwrap();
    assert_eq!(broker.drain(&out).await, [first("the next transaction")]);
    session.close().await.unwrap();
    connection.close().await.unwrap();
    assert_eq!(broker.stats(&q).pending, 2);
}

inventory::submit! {
    ProviderScheme { scheme: "misaddressing", open: |name| intercepted_provider(name, AckRedirector::default) }
}

#[derive(Debug, Default)]
struct AckRedirector {
    /// Transactions whose first ack has been redirected to an unknown subscription.
    redirected: Mutex<BTreeSet<String>>,
}

impl Interceptor for AckRedirector {
    fn submit(&self, broker: &dyn ProviderConnection, mut command: Command) -> Receipt {
        if let Command::Acknowledge(ack) = &mut command
            && let Some(transaction) = &ack.transaction
            && self
                .redirected
                .lock()
                .unwrap()
                .insert(format!("{transaction:?}"))
        {
            ack.subscription = unknown_subscription();
        }
        broker.submit(command)
    }
}

fn unknown_subscription() -> SubscriptionId {
    SubscriptionId(u64::MAX)
}
