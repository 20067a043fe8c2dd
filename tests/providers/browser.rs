//! Tests of queue browsers.

use corriere_core::id::SubscriptionId;
use corriere_core::provider::{Capability, Command, Event, ProviderError};

use crate::peer::{Peer, first_deliveries, or_timeout, receive_summaries, text};
use crate::spi::{Client, SESSION, assert_unsupported};

over_each_peer! {
    browsing_is_limited_by_credit_and_finishes_with_an_end_of_browse_event,
    browse_of_empty_queue_ends_immediately,
    closing_browser_early_leaves_queue_unchanged,
    browsing_topic_is_rejected,
    long_queue_is_browsed_in_order
        except RabbitMq "Unsupported(Browse)",
}

const BROWSER: SubscriptionId = SubscriptionId(1);

fn browse(destination: &corriere_core::Destination) -> Command {
    Command::Browse {
        subscription: BROWSER,
        session: SESSION,
        destination: destination.clone(),
        selector: None,
    }
}

fn is_browse_end(event: &Event) -> bool {
    matches!(event, Event::BrowseEnded { subscription } if *subscription == BROWSER)
}

fn texts(count: usize) -> Vec<String> {
    (1..=count).map(|number| format!("m{number}")).collect()
}

async fn browsing_is_limited_by_credit_and_finishes_with_an_end_of_browse_event(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 12).await;
    let client = Client::connect(peer).await;
    let opened = client.request(browse(&q)).await;
    if !client.supports(Capability::Browse) {
        assert_unsupported(opened);
        return;
    }

    opened.unwrap();
    assert!(
        client.sink.deliveries.lock().unwrap().is_empty(),
        "no credit has been granted yet"
    );

    client.submit_oneway(Command::GrantCredit {
        subscription: BROWSER,
        credit: 5,
    });
    assert_eq!(client.texts(5).await, texts(5));
    assert!(!client.sink.events.lock().unwrap().iter().any(is_browse_end));

    client.submit_oneway(Command::GrantCredit {
        subscription: BROWSER,
        credit: 10,
    });
    client
        .wait_for_event("the end of the browser", is_browse_end)
        .await;
    assert_eq!(client.texts(12).await, texts(12));

    client
        .request(Command::CloseSubscription {
            subscription: BROWSER,
            last_delivered: 12,
        })
        .await
        .unwrap();
    assert_eq!(peer.drain(&q, 12).await, first_deliveries(1..=12));
}

async fn browse_of_empty_queue_ends_immediately(peer: &Peer) {
    let client = Client::connect(peer).await;
    let opened = client.request(browse(&peer.queue("q"))).await;
    if !client.supports(Capability::Browse) {
        assert_unsupported(opened);
        return;
    }
    opened.unwrap();
    client
        .wait_for_event("the end of the browser", is_browse_end)
        .await;
}

async fn closing_browser_early_leaves_queue_unchanged(peer: &Peer) {
    let q = peer.queue("q");
    peer.send_numbered(&q, 3).await;
    let client = Client::connect(peer).await;
    let opened = client.request(browse(&q)).await;
    if !client.supports(Capability::Browse) {
        assert_unsupported(opened);
        return;
    }

    client.submit_oneway(Command::GrantCredit {
        subscription: BROWSER,
        credit: 1,
    });
    assert_eq!(client.texts(1).await, texts(1));

    client
        .request(Command::CloseSubscription {
            subscription: BROWSER,
            last_delivered: 1,
        })
        .await
        .unwrap();
    assert_eq!(peer.drain(&q, 3).await, first_deliveries(1..=3));
}

async fn browsing_topic_is_rejected(peer: &Peer) {
    let client = Client::connect(peer).await;
    let opened = client.request(browse(&peer.topic("t"))).await;
    if client.supports(Capability::Browse) {
        let error = opened.unwrap_err();
        assert!(
            matches!(error, ProviderError::InvalidDestination { .. }),
            "{error}"
        );
    }
}

async fn long_queue_is_browsed_in_order(peer: &Peer) {
    let q = peer.queue("q?consumer.prefetchSize=7");
    peer.send_numbered(&q, 300).await;
    let session = peer.session(corriere_core::AcknowledgeMode::Auto).await;
    let mut browser = or_timeout(session.create_browser(&q)).await.unwrap();
    let mut browsed = Vec::new();
    while let Some(message) = or_timeout(browser.next()).await.unwrap() {
        browsed.push(text(&message).to_owned());
    }
    assert_eq!(browsed, texts(300));
    or_timeout(browser.close()).await.unwrap();
    let consumer = or_timeout(session.create_consumer(&q)).await.unwrap();
    assert_eq!(
        receive_summaries(&consumer, 300).await,
        first_deliveries(1..=300)
    );
}
