//! Tests of selectors, exclusive consumers and consumer priority.

use corriere_core::AcknowledgeMode::Auto;
use corriere_core::internal::{MessageInternals, PropertiesInternals, SelectorInternals};
use corriere_core::{
    ConsumerOptions, Destination, JmsError, Message, Priority, Selector, SendOptions, Session,
};

use crate::peer::{Peer, first_deliveries, next, or_timeout, receive_summaries, send_text, text};

over_each_peer! {
    selectors_filter_messages_for_queue_consumers_topic_subscribers_and_browsers
        except RabbitMq "Unsupported"
        except Postgres "selectors on queues",
    broker_evaluates_selector_expressions
        except RabbitMq "Unsupported(Selectors)",
    changing_the_selector_recreates_a_durable_subscription
        except RabbitMq "Unsupported(Selectors)",
    exclusive_and_priority_options_determine_which_consumer_gets_messages
        as "Consumers: consumer priorities, and mixing exclusive and ordinary consumers on one queue"
        except RabbitMq "already consumes it without `consumer.exclusive`"
        except Postgres "already consumes it without `consumer.exclusive`",
}

/// Sends two text messages. The first, `plain`, has default headers. The second, `marked`, has a
/// correlation id, a group id and a priority for selectors to match.
async fn send_pair(session: &Session, destination: &Destination) {
    send_text(session, destination, "plain").await;
    let mut marked = Message::from_text("marked");
    marked.headers_mut().correlation_id = Some("it's".into());
    marked.set_property("JMSXGroupID", "g").unwrap();
    let options = SendOptions::default().with_priority(Priority::new(1).unwrap());
    or_timeout(session.send(destination, &marked, &options))
        .await
        .unwrap();
}

async fn selectors_filter_messages_for_queue_consumers_topic_subscribers_and_browsers(peer: &Peer) {
    let session = peer.session(Auto).await;
    let common = "JMSDeliveryMode = 'PERSISTENT' AND JMSType IS NULL AND JMSTimestamp > 0 AND JMSMessageID LIKE 'ID:%'";
    let cases = [
        ("", "plain"),
        ("  ", "plain"),
        (common, "plain"),
        ("JMSPriority < 4", "marked"),
        ("JMSCorrelationID = 'it''s'", "marked"),
        ("JMSXGroupID = 'g'", "marked"),
    ];
    for (index, (selector, expected)) in cases.into_iter().enumerate() {
        let (queue, topic) = (
            peer.queue(&format!("q{index}")),
            peer.topic(&format!("t{index}")),
        );
        let subscriber = or_timeout(session.create_consumer_with_selector(&topic, selector))
            .await
            .unwrap();
        send_pair(&session, &topic).await;
        send_pair(&session, &queue).await;
        let mut browser = or_timeout(session.create_browser_with_selector(&queue, selector))
            .await
            .unwrap();
        assert_eq!(
            text(&or_timeout(browser.next()).await.unwrap().unwrap()),
            expected,
            "{selector}"
        );
        let consumer = or_timeout(session.create_consumer_with_selector(&queue, selector))
            .await
            .unwrap();
        for consumer in [consumer, subscriber] {
            assert_eq!(
                text(next(&consumer).await.message()),
                expected,
                "{selector}"
            );
        }
    }

    let invalid = session
        .create_consumer_with_selector(&peer.queue("q"), "a OR JMSReplyTo IS NULL")
        .await;
    assert!(matches!(invalid, Err(JmsError::Selector(error)) if error.column == 6));
}

/// Spot-checks selector syntax end to end. The unit tests of `Selector` cover the full language.
async fn broker_evaluates_selector_expressions(peer: &Peer) {
    let (session, queue) = (peer.session(Auto).await, peer.queue("q"));
    let mut message = Message::from_text("m");
    message
        .set_property("$b", "50%")
        .unwrap()
        .set_property("ok_1", 5)
        .unwrap();
    message
        .properties_mut_unchecked()
        .set_unchecked("trace-id", 1.into());
    or_timeout(session.send(&queue, &message, &SendOptions::default()))
        .await
        .unwrap();
    for (selector, matches) in [
        ("NOT (u = 0)", false),
        ("u IS NULL AND ok_1 = 5.0", true),
        ("$b LIKE '50!%' ESCAPE '!'", true),
        ("$b LIKE '5.%'", false),
        ("trace-id = 1", false),
    ] {
        let mut browser = or_timeout(session.create_browser_with_selector(&queue, selector))
            .await
            .unwrap();
        assert_eq!(
            or_timeout(browser.next()).await.unwrap().is_some(),
            matches,
            "{selector}"
        );
    }
}

async fn changing_the_selector_recreates_a_durable_subscription(peer: &Peer) {
    let topic = peer.topic("prices");
    let connection = peer.connect(&peer.client_id("billing")).await;
    let session = or_timeout(connection.create_session(Auto)).await.unwrap();
    let subscribe = async |selector| {
        let options =
            ConsumerOptions::default().with_selector(Selector::parse_optional(selector).unwrap());
        or_timeout(session.create_durable_consumer_with(&topic, "audit", &options))
            .await
            .unwrap()
    };
    subscribe("JMSPriority < 4").await.close().await.unwrap();
    send_pair(&session, &topic).await;
    let consumer = subscribe("JMSPriority < 4").await;
    assert_eq!(text(next(&consumer).await.message()), "marked");

    consumer.close().await.unwrap();
    send_pair(&session, &topic).await;
    subscribe("").await.close().await.unwrap();
    send_text(&session, &topic, "new").await;
    let consumer = subscribe("  ").await;
    assert_eq!(text(next(&consumer).await.message()), "new");
    assert!(consumer.receive_no_wait().await.unwrap().is_none());
}

async fn exclusive_and_priority_options_determine_which_consumer_gets_messages(peer: &Peer) {
    let session = peer.session(Auto).await;
    for (name, value) in [("exclusive", "true"), ("priority", "5")] {
        let queue = peer.queue(name);
        let with_option =
            Destination::queue(&format!("{}?consumer.{name}={value}", queue.name())).unwrap();
        let _other = or_timeout(session.create_consumer(&queue)).await.unwrap();
        let preferred = or_timeout(session.create_consumer(&with_option))
            .await
            .unwrap();
        peer.send_numbered(&queue, 3).await;
        assert_eq!(
            receive_summaries(&preferred, 3).await,
            first_deliveries(1..=3)
        );
    }
}
