//! Tests a listener's own dead-letter queue, the settings that only Kafka and NATS have, and keys
//! on Corriere's broker.

use corriere::prelude::*;

#[jms_listener(queue = "claims", dead_letter_queue = "{destination}.failed")]
async fn check_claim(record: NativeRecord) -> Result<(), ListenerError> {
    let description = format!(
        "{} {:?} {:?}",
        record.topic(),
        record.key(),
        record.header("region")
    );
    Err(ListenerError::dead_letter(description))
}

#[corriere::test]
async fn dead_letter_goes_to_the_queue_of_its_listener_and_keeps_a_binary_key(app: TestApp) {
    let app = app.listeners([check_claim::DEF]).start().await;
    app.template()
        .to("claims")
        .key([0, 255])
        .property("region", "e")
        .convert_and_send(&1)
        .await
        .unwrap();
    let letter = app.take_message("claims.failed").await;
    assert_eq!(letter.key().as_deref(), Some(&[0, 255][..]));
    let text = |name| letter.property::<String>(name).unwrap().unwrap();
    assert_eq!(text("dlqListener"), "check_claim");
    assert_eq!(
        text("dlqDeliveryFailureCause"),
        "claims Some([0, 255]) Some([101])"
    );
}

#[tokio::test]
async fn setting_that_the_broker_cannot_follow_fails_startup() {
    for (key, value, expected) in [
        (
            "consumer_group",
            "billing",
            "`consumer_group` has a meaning only on Kafka and NATS",
        ),
        (
            "start_position",
            "latest",
            "`start_position` has a meaning only on Kafka and NATS",
        ),
        (
            "start_position",
            "yesterday",
            "\"earliest\", \"latest\" or a time",
        ),
        (
            "dead_letter_queue",
            "claims",
            "it would receive its own dead letters",
        ),
        ("dead_letter_queue", "failed.*", "must be a single queue"),
    ] {
        let builder =
            Application::without_config().set(format!("listeners.check_claim.{key}"), value);
        let error = builder
            .listeners([check_claim::DEF])
            .start()
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains(expected), "{error}");
    }
}
