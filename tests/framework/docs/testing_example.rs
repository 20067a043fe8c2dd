use std::sync::atomic::{AtomicBool, Ordering};

use corriere::prelude::*;

struct Warehouse {
    fail_next: AtomicBool,
}

#[jms_listener(queue = "orders", ack = "transacted", send_to = "emails")]
async fn on_order(id: u64, warehouse: Bean<Warehouse>) -> Result<String, ListenerError> {
    if warehouse.fail_next.swap(false, Ordering::Relaxed) {
        return Err(ListenerError::redeliver("warehouse unavailable"));
    }
    Ok(format!("Order {id} is confirmed"))
}

#[corriere::test]
async fn order_is_confirmed_after_retry(app: TestApp) {
    let warehouse = Warehouse {
        fail_next: AtomicBool::new(true),
    };
    let app = app.listeners([on_order::DEF]).bean(warehouse).start().await;

    app.send("orders", &7).await;
    app.settled(on_order::DEF).await.failed().times(1);
    app.assert_empty("emails");

    // Skip the redelivery delay.
    app.advance(secs(1));
    app.settled(on_order::DEF).await.acked().times(1);

    // The committed reply survives a crash.
    let app = app.crash().await;
    assert_eq!(
        app.take_one::<String>("emails").await,
        "Order 7 is confirmed"
    );
}
