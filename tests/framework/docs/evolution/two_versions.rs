use corriere::prelude::*;

#[derive(Serialize, Deserialize)]
struct PaymentV1 {
    euros: u64,
}

#[derive(Serialize, Deserialize)]
struct Payment {
    cents: u64,
}

const PAYMENTS_V1: Queue<PaymentV1> = Queue::new("payments");
const PAYMENTS: Queue<Payment> = Queue::new("payments.v2");

#[jms_listener(queue = PAYMENTS_V1, send_to = "booked")]
async fn on_payment_v1(payment: PaymentV1) -> u64 {
    payment.euros * 100
}

#[jms_listener(queue = PAYMENTS, send_to = "booked")]
async fn on_payment_v2(payment: Payment) -> u64 {
    payment.cents
}

#[corriere::test]
async fn new_messages_wait_for_the_new_version(app: TestApp) {
    // A sender has been upgraded, but the receiver has not.
    let app = app.listeners([on_payment_v1::DEF]).start().await;
    app.send(PAYMENTS, &Payment { cents: 250 }).await;
    app.send(PAYMENTS_V1, &PaymentV1 { euros: 1 }).await;
    assert_eq!(app.take_one::<u64>("booked").await, 100);

    // The new version of the receiver has both listeners.
    app.application()
        .listener_registry()
        .register(on_payment_v2::DEF)
        .await
        .unwrap();
    assert_eq!(app.take_one::<u64>("booked").await, 250);
}
