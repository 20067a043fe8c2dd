//! Tests applications in which several durable listeners and a template share one connection
//! factory and its client id.

use corriere::prelude::*;

#[jms_listener(id = "billing", topic = "prices", durable, send_to = "billing")]
#[jms_listener(
    id = "search",
    topic = "prices",
    durable,
    send_to = "search",
    ack = "transacted"
)]
#[jms_listener(
    id = "archive",
    topic = "prices",
    subscription = "old-archive",
    send_to = "archive"
)]
async fn forward(price: u32) -> u32 {
    price
}

#[corriere::test]
async fn durable_listeners_share_a_client_id_and_stop_independently(app: TestApp) {
    let config = "[connection_factories.main]\nurl = 'vm://local'\nclient_id = 'shop'";
    let app = app.config(config).listeners(forward::DEFS).start().await;
    let names = app
        .application()
        .listeners()
        .iter()
        .map(|planned| &**planned.settings.subscription.durable_name().unwrap());
    assert_eq!(
        names.collect::<Vec<_>>(),
        ["billing", "search", "old-archive"]
    );

    let (template, registry) = (
        app.application().template().unwrap(),
        app.application().listener_registry(),
    );
    let ids: Vec<_> = forward::DEFS
        .into_iter()
        .map(|listener| listener.id)
        .collect();
    for (price, stopped) in ids.iter().copied().enumerate() {
        registry.stop(stopped).await.unwrap();
        template
            .convert_and_send_to("topic://prices", &price)
            .await
            .unwrap();
        for running in ids.iter().copied().filter(|id| *id != stopped) {
            assert_eq!(app.take_one::<usize>(running).await, price);
        }
        app.assert_empty(stopped);
        registry.start(stopped).await.unwrap();
        assert_eq!(app.take_one::<usize>(stopped).await, price);
    }

    // The last listener to stop closes the connection, which releases the client id.
    for id in ids {
        registry.stop(id).await.unwrap();
    }
    app.bean::<corriere::core::ConnectionFactory>("main")
        .create_connection()
        .await
        .unwrap();
}
