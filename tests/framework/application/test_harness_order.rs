//! Tests the ordering guarantees of the `TestApp` harness.

use corriere::prelude::*;

#[jms_listener(queue = "fails")]
async fn on_failing(_text: String) -> Result<(), ListenerError> {
    Err(ListenerError::redeliver("no"))
}

#[corriere::test]
async fn config_override_takes_effect_even_if_the_configuration_is_loaded_afterwards(app: TestApp) {
    let app = app
        .set("broker.redelivery.maximum_redeliveries", 0)
        .config("[broker.redelivery]\nmaximum_redeliveries = 3\n[templates.any]")
        .listeners([on_failing::DEF])
        .start()
        .await;
    app.send("fails", "x").await;
    app.settled(on_failing::DEF)
        .await
        .failed()
        .times(1)
        .dead_lettered()
        .times(1);
    let _template: JmsTemplate = app.bean("any");
}

#[jms_listener(queue = "many")]
async fn on_many(_text: String) {}

#[corriere::test]
async fn delivery_counters_are_up_to_date_as_soon_as_the_listener_is_idle(app: TestApp) {
    let app = app.listeners([on_many::DEF]).start().await;
    for number in 1..=500 {
        app.send("many", "x").await;
        app.settled(on_many::DEF).await.acked().times(number);
        assert_eq!(
            app.application()
                .listener_registry()
                .get("on_many")
                .unwrap()
                .status()
                .handled,
            number
        );
    }
}
