//! Stand-ins for the warehouse, the bank, the carrier and the mail server. Each service records its
//! actions in the `ledger` table.

use corriere::prelude::*;
use corriere::sql::sqlx;

use crate::messages::{
    CHARGES, EMAILS, Email, Order, PAYMENTS, Payment, REFUNDS, RELEASES, RESERVATIONS, RESERVED,
    Reservation, SHIPMENTS, SHIPPED, Shipment,
};

pub(crate) const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS stock (product TEXT PRIMARY KEY, quantity BIGINT NOT NULL);
    CREATE TABLE IF NOT EXISTS ledger (order_id BIGINT NOT NULL, action TEXT NOT NULL, cents BIGINT NOT NULL)";
const INITIAL_STOCK: i64 = 1_000;

#[jms_listener(queue = RESERVATIONS, send_to = RESERVED)]
async fn reserve(order: Order, mut inbox: Inbox) -> sqlx::Result<Reservation> {
    let is_in_stock = change_stock(&mut inbox, &order, -1).await?;
    if is_in_stock {
        record(&mut inbox, order.order_id, "reserve", 0).await?;
    } else {
        change_stock(&mut inbox, &order, 1).await?;
    }

    Ok(Reservation {
        order_id: order.order_id,
        is_in_stock,
    })
}

#[jms_listener(queue = RELEASES)]
async fn release(order: Order, mut inbox: Inbox) -> sqlx::Result<()> {
    change_stock(&mut inbox, &order, 1).await?;
    record(&mut inbox, order.order_id, "release", 0).await
}

/// Simulates the bank. It declines the payment if the order id ends in 3, and answers too late if
/// the order id ends in 7.
#[jms_listener(queue = CHARGES)]
async fn charge(order: Order, mut inbox: Inbox, template: Bean<JmsTemplate>) -> anyhow::Result<()> {
    let payment = Payment {
        order_id: order.order_id,
        is_approved: order.order_id % 10 != 3,
    };
    if payment.is_approved {
        record(&mut inbox, order.order_id, "charge", order.cents).await?;
    }

    let mut reply = template.to(PAYMENTS);
    if order.order_id % 10 == 7 {
        reply = reply.delay(secs(7));
    }
    reply.convert_and_send(&payment).await?;
    Ok(())
}

#[jms_listener(queue = REFUNDS)]
async fn refund(order: Order, mut inbox: Inbox) -> sqlx::Result<()> {
    record(&mut inbox, order.order_id, "refund", -order.cents).await
}

#[jms_listener(queue = SHIPMENTS, send_to = SHIPPED)]
async fn ship(order: Order, mut inbox: Inbox) -> sqlx::Result<Shipment> {
    record(&mut inbox, order.order_id, "ship", 0).await?;
    Ok(Shipment {
        order_id: order.order_id,
        parcel: format!("P{}", order.order_id),
    })
}

#[jms_listener(queue = EMAILS)]
async fn mail(email: Email, mut inbox: Inbox) -> sqlx::Result<()> {
    tracing::info!("to {}: {}", email.to, email.text);
    record(&mut inbox, email.order_id, "mail", 0).await
}

/// Adds the order's products to the stock, or removes them if `sign` is -1. Returns `false` if
/// there is not enough stock of a product.
async fn change_stock(inbox: &mut Inbox, order: &Order, sign: i64) -> sqlx::Result<bool> {
    let upsert = "INSERT INTO stock VALUES ($1, $2) \
                  ON CONFLICT (product) DO UPDATE SET quantity = stock.quantity + $3 RETURNING quantity";

    let mut is_in_stock = true;
    for (product, quantity) in &order.products {
        let change = sign * quantity;
        let query = sqlx::query_scalar(upsert)
            .bind(product)
            .bind(INITIAL_STOCK + change)
            .bind(change);
        let left: i64 = query.fetch_one(&mut **inbox).await?;
        is_in_stock &= left >= 0;
    }

    Ok(is_in_stock)
}

async fn record(inbox: &mut Inbox, order_id: i64, action: &str, cents: i64) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO ledger VALUES ($1, $2, $3)")
        .bind(order_id)
        .bind(action)
        .bind(cents);
    insert.execute(&mut **inbox).await.map(drop)
}
