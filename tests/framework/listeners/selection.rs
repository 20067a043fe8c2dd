//! Tests of selectors and message groups in listeners and templates.

use std::collections::BTreeSet;
use std::time::Duration;

use corriere::prelude::*;

use crate::listeners::support::{Fixture, Log, json};

#[jms_listener(queue = "orders", selector = "region = 'eu'")]
async fn european(_region: String) {}

#[corriere::test]
async fn selectors_filter_messages_in_listeners_templates_and_admin_operations(app: TestApp) {
    let app = app.listeners([european::DEF]).start().await;
    for region in ["uk", "us", "eu", "jp"] {
        let send = app.template().to("orders").property("region", region);
        send.group(region)
            .close_group()
            .convert_and_send(region)
            .await
            .unwrap();
    }

    app.settled(european::DEF).await.acked().times(1);
    let received = app
        .template()
        .from("orders")
        .selector("JMSXGroupID = 'us' AND JMSXGroupSeq < 0")
        .receive_and_convert();
    assert_eq!(received.await.unwrap(), Some("us".to_owned()));

    let selector = Selector::parse("region = 'uk'").unwrap();
    assert_eq!(
        app.broker()
            .queue("orders")
            .unwrap()
            .purge(selector.filter())
            .await
            .unwrap()
            .done,
        1
    );
    assert_eq!(app.take_one::<String>("orders").await, "jp");
}

#[corriere::test]
#[should_panic(expected = "invalid selector at column 10")]
async fn invalid_selector_fails_startup(app: TestApp) {
    app.set("listeners.european.selector", "region = 'eu")
        .listeners([european::DEF])
        .start()
        .await;
}

/// A handler that logs the message text on entry and again on exit, so that the test can detect
/// overlapping calls.
#[jms_listener(queue = "work", concurrency = "1")]
async fn grouped(text: String, log: Bean<Log>) {
    log.add(&text);
    tokio::time::sleep(Duration::from_millis(3)).await;
    log.add(&text);
}

#[tokio::test]
async fn message_groups_stay_in_order_while_the_worker_count_changes() {
    const GROUPS: usize = 6;
    const MESSAGES: usize = 240;
    let fixture = Fixture::new().await;
    for number in 0..MESSAGES {
        let mut message = json(&number.to_string());
        message
            .set_property("JMSXGroupID", (number % GROUPS).to_string())
            .unwrap();
        fixture.send_message("work", &message).await;
    }

    let container = fixture.start(grouped::DEF).await;
    for (logged, concurrency) in [(20, "4-4"), (200, "2-2"), (300, "3-3")] {
        fixture.log.wait_for(logged).await;
        container.resize(concurrency.parse().unwrap()).unwrap();
    }

    let log: Vec<usize> = fixture
        .log
        .wait_for(2 * MESSAGES)
        .await
        .iter()
        .map(|it| it.parse().unwrap())
        .collect();
    assert_eq!(log.iter().collect::<BTreeSet<_>>().len(), MESSAGES);

    for group in 0..GROUPS {
        assert!(
            log.iter()
                .filter(|number| *number % GROUPS == group)
                .is_sorted(),
            "{log:?}"
        );
    }

    assert!(
        log[..200].chunks(2).any(|pair| pair[0] != pair[1]),
        "new workers received no groups"
    );
}
