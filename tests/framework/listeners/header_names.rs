//! Tests how listeners handle property names that are not valid JMS identifiers.

use corriere::listener_container::DeliveryOutcome;
use corriere::prelude::*;
use corriere_core::internal::{MessageInternals, PropertiesInternals};

use crate::listeners::support::{Fixture, Log, json, text_property};

/// Header names that are not valid JMS property names.
const ILLEGAL: [&str; 8] = [
    "sentry-trace",
    "X.Y",
    "1a",
    "",
    "NULL",
    "true",
    "between",
    "JMSFoo",
];

#[jms_listener(queue = "requests", send_to = "answers")]
async fn replies_with_property(name: String) -> Reply<String> {
    Reply::new(name.clone()).property(name, "value")
}

/// If a handler sets a reply property with an invalid name, the property must not be dropped
/// silently. Instead, the request is dead-lettered with a failure cause that includes the property
/// name.
#[tokio::test]
async fn dead_letter_cause_includes_the_name_of_an_invalid_reply_property() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(replies_with_property::DEF).await;
    for name in ILLEGAL {
        fixture.send("requests", name).await;
    }

    for name in ["ok_1", "_a", "$b", "日本"] {
        fixture.send("requests", name).await;
    }
    fixture.reports.wait_for(12).await;
    assert!(
        fixture.reports.outcomes()[..8]
            .iter()
            .all(|outcome| *outcome == DeliveryOutcome::DeadLettered)
    );

    let causes = fixture.drain("DLQ.requests").await;
    for (name, dead) in ILLEGAL.iter().zip(&causes) {
        let cause = text_property(dead.properties(), "dlqDeliveryFailureCause");
        assert!(cause.contains(&format!("`{name}`")), "{cause}");
    }

    let replies = fixture.drain("answers").await;
    for (name, reply) in ["ok_1", "_a", "$b", "日本"].iter().zip(&replies) {
        assert_eq!(
            reply.property::<String>(name).unwrap().as_deref(),
            Some("value")
        );
    }
    assert_eq!(replies.len(), 4);
}

#[jms_listener(queue = "foreign")]
async fn reads_non_jms_headers(
    #[header("sentry-trace")] trace: String,
    #[header("X.Y")] dotted: String,
    log: Bean<Log>,
) {
    log.add(format!("{trace} {dotted}"));
}

#[tokio::test]
async fn listener_can_read_properties_whose_names_are_not_valid_in_jms() {
    let fixture = Fixture::new().await;
    let _container = fixture.start(reads_non_jms_headers::DEF).await;
    let mut message = json("x");
    for (name, value) in [("sentry-trace", "a trace"), ("X.Y", "dots")] {
        message
            .properties_mut_unchecked()
            .set_unchecked(name, corriere::core::Value::from(value));
    }
    fixture.send_message("foreign", &message).await;
    assert_eq!(fixture.log.wait_for(1).await, ["a trace dots"]);
}
