use corriere::prelude::*;

#[derive(Clone, Serialize, Deserialize)]
struct Order {
    order_id: u64,
    cents: u64,
}

#[derive(Serialize, Deserialize)]
struct Payment {
    order_id: u64,
}

/// Everything that can happen to an order.
#[derive(Serialize, Deserialize)]
enum Event {
    Placed(Order),
    Paid(Payment),
}

const EVENTS: Queue<Event> = Queue::new("checkout");
const CHARGES: Queue<Order> = Queue::new("charges");
const SHIPMENTS: Queue<Order> = Queue::new("shipments");
const REFUNDS: Queue<Payment> = Queue::new("refunds");
const DAY: u64 = 24 * 60 * 60;

#[derive(Serialize, Deserialize)]
enum Checkout {
    Paying(Order),
    Paid,
    Cancelled,
}

#[corriere::saga(queue = EVENTS, key = order_id)]
impl Checkout {
    #[start(Event::Placed)]
    async fn placed(order: Order, saga: &mut Saga<Self>) -> Self {
        saga.send(CHARGES, &order);
        saga.timeout(Self::OVERDUE, secs(30 * DAY));
        Self::Paying(order)
    }

    #[on(Event::Paid, after_completion)]
    async fn paid(&mut self, payment: Payment, saga: &mut Saga<Self>) {
        if let Self::Paying(order) = self {
            saga.send(SHIPMENTS, order);
            saga.complete();
            *self = Self::Paid;
        } else {
            saga.send(REFUNDS, &payment);
        }
    }

    #[timeout]
    async fn overdue(&mut self, saga: &mut Saga<Self>) {
        saga.complete();
        *self = Self::Cancelled;
    }
}

#[corriere::test]
async fn payment_counts_only_if_it_is_on_time(app: TestApp) {
    let app = app.listeners(Checkout::DEFS).start().await;
    for order_id in [7, 8] {
        app.send(
            EVENTS,
            &Event::Placed(Order {
                order_id,
                cents: 1_250,
            }),
        )
        .await;
        assert_eq!(app.take_one(CHARGES).await.order_id, order_id);
    }

    // Order 7 is paid while the service is down, and the service returns after the deadline.
    let app = app.stop().await;
    app.send(EVENTS, &Event::Paid(Payment { order_id: 7 }))
        .await;
    app.advance(secs(31 * DAY));
    let app = app.start().await;
    assert_eq!(app.take_one(SHIPMENTS).await.order_id, 7);
    assert!(matches!(app.saga_state(8).await, Some(Checkout::Cancelled)));

    app.send(EVENTS, &Event::Paid(Payment { order_id: 8 }))
        .await;
    assert_eq!(app.take_one(REFUNDS).await.order_id, 8);
    app.idle().await.assert_empty(SHIPMENTS);
}
