use corriere::prelude::*;

#[jms_listener(queue = "payments", send_to = "receipts")]
async fn on_payment(order: u64) -> u64 {
    order
}

#[corriere::test]
async fn payment_during_an_outage_is_processed(app: TestApp) {
    let app = app.over_tcp().listeners([on_payment::DEF]).start().await;

    let app = app.stop().await;
    app.send("payments", &7).await;
    app.advance(secs(3600));

    let app = app.start().await;
    assert_eq!(app.take_one::<u64>("receipts").await, 7);
}
