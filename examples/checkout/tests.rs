//! Tests of the saga. Each test plays the warehouse, the bank and the carrier, and moves the clock
//! itself.

use corriere::prelude::*;
use corriere::testing::RunningTestApp;

use crate::messages::{
    CHARGES, EMAILS, Email, ORDERS, Order, PAYMENTS, Payment, REFUNDS, RELEASES, RESERVATIONS,
    RESERVED, Reservation, SHIPMENTS, SHIPPED, Shipment,
};
use crate::saga::Checkout;

/// Places order 1 and reserves its stock, so that the saga waits for the payment.
async fn start_until_payment(app: TestApp) -> RunningTestApp {
    let app = app.listeners(Checkout::DEFS).start().await;

    let products = [("tea".to_owned(), 2)].into();
    let order = Order {
        order_id: 1,
        email: "ada@example.com".to_owned(),
        cents: 1250,
        products,
    };
    app.send(ORDERS, &order).await;
    assert_eq!(
        app.take_one::<Order>(RESERVATIONS).await.products,
        order.products
    );

    app.send(
        RESERVED,
        &Reservation {
            order_id: 1,
            is_in_stock: true,
        },
    )
    .await;
    assert_eq!(app.take_one::<Order>(CHARGES).await.cents, 1250);

    app.idle().await;
    app
}

#[corriere::test(faults)]
async fn paid_order_is_shipped_despite_a_crash(app: TestApp) {
    let app = start_until_payment(app).await;
    let app = app.crash().await;

    app.send(
        PAYMENTS,
        &Payment {
            order_id: 1,
            is_approved: true,
        },
    )
    .await;
    assert_eq!(app.take_one::<Order>(SHIPMENTS).await.order_id, 1);
    app.send(
        SHIPPED,
        &Shipment {
            order_id: 1,
            parcel: "P1".to_owned(),
        },
    )
    .await;

    assert_eq!(
        app.take_one::<Email>(EMAILS).await.text,
        "Order 1 is on its way as parcel P1."
    );
    assert!(app.is_saga_completed::<Checkout>(1).await);
}

#[corriere::test(faults)]
async fn declined_payment_releases_the_stock(app: TestApp) {
    let app = start_until_payment(app).await;

    app.send(
        PAYMENTS,
        &Payment {
            order_id: 1,
            is_approved: false,
        },
    )
    .await;

    assert_eq!(app.take_one::<Order>(RELEASES).await.order_id, 1);
    assert_eq!(
        app.take_one::<Email>(EMAILS).await.text,
        "Order 1 was cancelled because the payment was declined."
    );
}

#[corriere::test(faults)]
async fn payment_after_the_deadline_is_refunded(app: TestApp) {
    let app = start_until_payment(app).await;

    app.advance(secs(5));
    app.idle().await;
    assert_eq!(
        app.take_one::<Email>(EMAILS).await.text,
        "Order 1 was cancelled because the payment is overdue."
    );

    app.send(
        PAYMENTS,
        &Payment {
            order_id: 1,
            is_approved: true,
        },
    )
    .await;
    app.idle().await;
    assert_eq!(app.take_one::<Order>(REFUNDS).await.cents, 1250);
    app.assert_empty(SHIPMENTS);
}

#[test]
#[ignore = "runs each test 100 times"]
fn checkout_passes_with_faults_100_times() {
    for _ in 0..100 {
        paid_order_is_shipped_despite_a_crash();
        declined_payment_releases_the_stock();
        payment_after_the_deadline_is_refunded();
    }
}
