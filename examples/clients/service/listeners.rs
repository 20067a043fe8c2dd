//! Listeners that turn orders into e-mails. They work the same way whichever protocol a client uses
//! to send its orders.

use corriere::prelude::*;

const UNIT_PRICE_CENTS: u64 = 250;

#[derive(Deserialize)]
pub(crate) struct Order {
    customer: String,
    quantity: u32,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Confirmation {
    customer: String,
    total_cents: u64,
}

/// Consumes an order, queues its e-mail and replies to the client, all in one transaction.
#[jms_listener(queue = "orders", ack = "transacted")]
pub(crate) async fn place_order(
    order: Order,
    template: Bean<JmsTemplate>,
) -> anyhow::Result<Confirmation> {
    let total_cents = u64::from(order.quantity) * UNIT_PRICE_CENTS;
    let confirmation = Confirmation {
        customer: order.customer,
        total_cents,
    };
    template
        .convert_and_send_to("emails", &confirmation)
        .await?;
    Ok(confirmation)
}

#[jms_listener(queue = "emails")]
pub(crate) async fn email_customer(confirmation: Confirmation) {
    println!(
        "To {}: your order of {} cents is confirmed",
        confirmation.customer, confirmation.total_cents
    );
}
