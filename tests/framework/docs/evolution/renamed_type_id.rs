use corriere::prelude::*;

#[derive(Serialize, Deserialize)]
struct OrderPlaced {
    id: u64,
}

/// The former name. It has the same JSON as the type that it wraps.
#[derive(Deserialize)]
struct OrderCreated(OrderPlaced);

struct Confirmations;

#[jms_listener(queue = "order.events", send_to = "confirmed")]
impl Confirmations {
    #[jms_handler]
    async fn placed(event: OrderPlaced) -> u64 {
        event.id
    }

    #[jms_handler]
    async fn created(event: OrderCreated) -> u64 {
        Self::placed(event.0).await
    }
}

#[corriere::test]
async fn both_type_ids_are_handled(app: TestApp) {
    let app = app.listeners([Confirmations::DEF]).start().await;
    for type_id in ["OrderCreated", "OrderPlaced"] {
        let send = app.template().to("order.events").property("_type", type_id);
        send.convert_and_send(&OrderPlaced { id: 7 }).await.unwrap();
        assert_eq!(app.take_one::<u64>("confirmed").await, 7);
    }
}
