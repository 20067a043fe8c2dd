//! Tests of admin operations on the application's embedded broker.

use corriere::broker::{OperationCounts, all};
use corriere::prelude::*;

use crate::{Error, application};

const CONFIG: &str = r#"
[broker]
name = "operated"

[broker.policies.fragile]
queue = "fragile.>"
prefetch = 3
dead_letter_strategy = "shared"
redelivery = { maximum_redeliveries = 0 }

[templates.any]
"#;

async fn fail_and_retry(app: &Application) -> Result<(), Error> {
    let template: JmsTemplate = app.bean("any")?;
    template.convert_and_send_to("fragile.glass", "m1").await?;
    let session = {
        let connection = template.connection_factory().create_connection().await?;
        connection.start()?;
        connection
            .create_session(corriere::core::AcknowledgeMode::Client)
            .await?
    };
    let consumer = session
        .create_consumer(&corriere::core::Destination::queue("fragile.glass").unwrap())
        .await?;
    let delivery = consumer.receive().await?.expect("consumer is open");
    let cause = corriere::core::Cause::failure("E1");
    delivery
        .release(corriere::core::Release::Redeliver { delay: None, cause })
        .await?;

    // The policy sends the message to the shared DLQ after its first failure.
    let outcome = app.broker()?.queue("ActiveMQ.DLQ")?.retry(all).await?;
    let mut counts = OperationCounts::default();
    counts.matched = 1;
    counts.done = 1;
    assert_eq!(outcome, counts);

    let retried = consumer.receive().await?.expect("consumer is open");
    assert_eq!(
        (
            retried.delivery_count(),
            retried.property::<String>("dlqTime").unwrap()
        ),
        (1, None)
    );
    retried.acknowledge().await?;
    Ok(())
}

#[tokio::test]
async fn dead_letters_can_be_retried_through_the_embedded_broker_handle() {
    let app = application(CONFIG).listeners([]).start().await.unwrap();
    fail_and_retry(&app).await.unwrap();
    let error = Error::from(app.broker().unwrap().queue("fragile.glas").unwrap_err()).to_string();
    assert_eq!(
        error,
        "broker `operated` has no queue `fragile.glas`; did you mean `fragile.glass`?"
    );
    app.stop().await;
}

#[tokio::test]
async fn getting_the_broker_fails_if_the_application_has_no_embedded_broker() {
    let app = application("")
        .url("tcp://127.0.0.1:1")
        .listeners([])
        .start()
        .await
        .unwrap();
    let error = app.broker().unwrap_err().to_string();
    assert_eq!(
        error,
        "this application has no embedded broker; add a `[broker]` table to its configuration"
    );
    app.stop().await;
}
