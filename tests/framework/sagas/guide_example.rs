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

const ORDERS: Queue<Order> = Queue::new("orders");
const CHARGES: Queue<Order> = Queue::new("charges");
const PAYMENTS: Queue<Payment> = Queue::new("payments");
const SHIPMENTS: Queue<Order> = Queue::new("shipments");
const REFUNDS: Queue<Payment> = Queue::new("refunds");
const DAY: u64 = 24 * 60 * 60;

#[derive(Serialize, Deserialize)]
enum Checkout {
    Paying(Order),
    Paid,
    Cancelled,
}

#[corriere::saga(key = order_id)]
impl Checkout {
    #[start(queue = ORDERS)]
    async fn placed(order: Order, saga: &mut Saga<Self>) -> Self {
        saga.send(CHARGES, &order);
        saga.timeout(Self::OVERDUE, secs(30 * DAY));
        Self::Paying(order)
    }

    #[on(queue = PAYMENTS, after_completion)]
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
async fn late_payment_is_refunded(app: TestApp) {
    let app = app.listeners(Checkout::DEFS).start().await;

    app.send(ORDERS, &Order { order_id: 7, cents: 1_250 }).await;
    assert_eq!(app.take_one(CHARGES).await.cents, 1_250);
    assert!(matches!(app.saga_state(7).await, Some(Checkout::Paying(_))));

    app.advance(secs(30 * DAY));
    assert!(matches!(app.saga_state(7).await, Some(Checkout::Cancelled)));
    assert!(app.is_saga_completed::<Checkout>(7).await);

    app.send(PAYMENTS, &Payment { order_id: 7 }).await;
    assert_eq!(app.take_one(REFUNDS).await.order_id, 7);
    app.idle().await.is_empty(SHIPMENTS);
}
