//! Tests for queue browsers.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use corriere_core::AcknowledgeMode::{Auto, Client, Transacted};
use corriere_core::provider::ProviderError;
use corriere_core::{Body, Destination, JmsError, Message, QueueBrowser, SendOptions};

use crate::support::{
    TestBroker, first, first_deliveries, next, or_timeout, queue, run_other_tasks, send_text,
    try_receive_text,
};

/// Reads `browser` to the end and returns the text and delivery count of each message.
async fn browse_all(browser: &mut QueueBrowser) -> Vec<(String, u32)> {
    let mut browsed = Vec::new();
    while let Some(message) = or_timeout(browser.next()).await.unwrap() {
        let Body::Text(text) = message.body() else {
            panic!("{message:?}")
        };
        browsed.push((
            text.as_deref().unwrap().to_owned(),
            message.headers().delivery_count,
        ));
    }
    browsed
}

fn numbered(range: std::ops::RangeInclusive<usize>) -> Vec<(String, u32)> {
    range.map(|number| (format!("m{number}"), 1)).collect()
}

#[tokio::test]
async fn browser_sees_all_messages_without_consuming() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 5).await;
    let consumer = broker
        .session(Client)
        .await
        .create_consumer_with_prefetch(&q, 2)
        .await
        .unwrap();
    let unacked = next(&consumer).await;
    let session = broker.session(Auto).await;
    let mut browser = session.create_browser(&q).await.unwrap();
    assert_eq!(browse_all(&mut browser).await, numbered(1..=5));
    assert_eq!(
        or_timeout(browser.next()).await.unwrap(),
        None,
        "an exhausted browser keeps returning None"
    );

    drop((browser, unacked, consumer));
    let stats = broker.stats(&q);
    assert_eq!((stats.pending, stats.acknowledged), (5, 0));
    assert_eq!(broker.drain(&q).await.len(), 5);
}

#[tokio::test]
async fn browser_returns_a_message_awaiting_redelivery_with_its_delivery_count() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 2).await;
    let factory = broker.factory("jms.redeliveryPolicy.initialRedeliveryDelay=60000");
    let connection = factory.create_connection().await.unwrap();
    connection.start().unwrap();
    let session = connection.create_session(Client).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    next(&consumer).await;
    session.recover().await.unwrap();
    drop((consumer, session, connection));
    let mut browser = broker.session(Auto).await.create_browser(&q).await.unwrap();
    assert_eq!(
        browse_all(&mut browser).await,
        [("m1".to_owned(), 2), ("m2".to_owned(), 1)]
    );
    assert_eq!(broker.drain(&q).await, [first("m2")]);
}

#[tokio::test]
async fn browser_prefetch_is_bounded() {
    let broker = TestBroker::start();
    let q: Destination = "queue://q?consumer.prefetchSize=4".parse().unwrap();
    broker.send_numbered(&q, 50).await;
    let session = broker.session(Auto).await;
    let mut browser = session.create_browser(&q).await.unwrap();
    let consumer = broker
        .session(Auto)
        .await
        .create_consumer_with_prefetch(&q, 100)
        .await
        .unwrap();
    for _ in 0..40 {
        or_timeout(consumer.receive()).await.unwrap().unwrap();
    }
    // The browser returns the four messages that it had prefetched, followed by the messages that
    // were not consumed.
    let mut expected = numbered(1..=4);
    expected.extend(numbered(41..=50));
    assert_eq!(browse_all(&mut browser).await, expected);
}

#[tokio::test]
async fn browsing_requires_neither_a_started_connection_nor_an_existing_queue() {
    let broker = TestBroker::start();
    broker.send_numbered(&queue("q"), 1).await;
    let connection = broker.factory("").create_connection().await.unwrap();
    let session = connection.create_session(Transacted).await.unwrap();
    assert_eq!(
        browse_all(&mut session.create_browser(&queue("q")).await.unwrap()).await,
        numbered(1..=1)
    );
    assert_eq!(
        browse_all(&mut session.create_browser(&queue("none")).await.unwrap()).await,
        []
    );
    assert_eq!(broker.broker.destinations(), [queue("q")]);
    session.commit().await.unwrap();
}

#[tokio::test]
async fn browser_next_is_cancel_safe() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 3).await;
    let session = broker.session(Auto).await;
    let mut browser = session.create_browser(&q).await.unwrap();
    let mut browsed = Vec::new();
    loop {
        let future = browser.next();
        tokio::pin!(future);
        // Poll once and drop. A pending future must not have taken a message.
        let polled = poll_fn(|cx| Poll::Ready(future.as_mut().poll(cx))).await;
        match polled {
            Poll::Ready(Ok(Some(message))) => browsed.push(message),
            Poll::Ready(other) => {
                other.unwrap();
                break;
            }
            Poll::Pending => run_other_tasks().await,
        }
    }
    assert_eq!(browsed.len(), 3);
}

#[tokio::test]
async fn browser_skips_expired_messages() {
    let broker = TestBroker::start();
    let q = queue("q");
    let session = broker.session(Auto).await;
    let short_ttl = SendOptions::default().with_time_to_live(Duration::from_secs(5));
    session
        .send(&q, &Message::from_text("m1"), &short_ttl)
        .await
        .unwrap();
    send_text(&session, &q, "m2").await;
    let mut browser = session.create_browser(&q).await.unwrap();
    broker.clock.advance(Duration::from_secs(6));
    assert_eq!(browse_all(&mut browser).await, [("m2".to_owned(), 1)]);
}

#[tokio::test]
async fn reading_from_a_closed_browser_fails_but_its_session_stays_usable() {
    let broker = TestBroker::start();
    let q = queue("q");
    broker.send_numbered(&q, 3).await;
    let session = broker.session(Auto).await;
    let mut browser = session.create_browser(&q).await.unwrap();
    or_timeout(browser.next()).await.unwrap().unwrap();
    browser.close().await.unwrap();
    browser.close().await.unwrap();
    let error = or_timeout(browser.next()).await.unwrap_err();
    assert_eq!(error.to_string(), "browse failed: the browser is closed");

    let mut other = session.create_browser(&q).await.unwrap();
    let consumer = session.create_consumer(&q).await.unwrap();
    assert_eq!(try_receive_text(&consumer).await.as_deref(), Some("m1"));
    session.close().await.unwrap();
    let error = or_timeout(other.next()).await.unwrap_err();
    assert_eq!(error.to_string(), "browse failed: the session is closed");

    other.close().await.unwrap();
    assert!(matches!(
        session.create_browser(&q).await,
        Err(JmsError::IllegalState { .. })
    ));
    assert_eq!(broker.drain(&q).await, first_deliveries(2..=3));
}

#[tokio::test]
async fn browser_reports_lost_connection() {
    let broker = TestBroker::start();
    broker.send_numbered(&queue("q"), 1).await;
    let session = broker.session(Auto).await;
    let mut browser = session.create_browser(&queue("q")).await.unwrap();
    broker.broker.stop();
    let error = or_timeout(browser.next()).await.unwrap_err();
    assert!(
        matches!(error, JmsError::Provider(ProviderError::ConnectionLost)),
        "{error:?}"
    );
    assert!(session.create_browser(&queue("q")).await.is_err());
}

#[tokio::test]
async fn creating_a_browser_on_a_topic_fails() {
    let broker = TestBroker::start();
    let session = broker.session(Auto).await;
    let error = session
        .create_browser(&Destination::topic("prices").unwrap())
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        "cannot use topic://prices: only queues can be browsed"
    );
}
