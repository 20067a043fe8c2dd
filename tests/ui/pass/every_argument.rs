//! All listener argument and return types compile in a crate that forbids unsafe code.
#![forbid(unsafe_code)]
#![deny(warnings)]
#![deny(missing_docs)]
#![allow(
    clippy::all,
    clippy::pedantic,
    clippy::unwrap_used,
    missing_docs,
    missing_debug_implementations,
    unused_qualifications,
    unreachable_pub,
    reason = "the program imitates user code"
)]

use corriere::prelude::*;

/// An order.
#[derive(Debug, Deserialize)]
pub struct Order {
    /// The order id.
    pub id: u64,
}

/// A receipt.
#[derive(Debug, Serialize)]
pub struct Receipt {
    order: u64,
}

/// Sends mail.
#[derive(Debug)]
pub struct Mailer;

/// A custom extractor.
#[derive(Debug)]
pub struct Tenant(pub String);

impl FromDelivery for Tenant {
    async fn from_delivery(invocation: &mut Invocation) -> Result<Self, ListenerError> {
        let tenant = invocation
            .message()
            .property::<String>("tenant")
            .or_dead_letter()?;
        Ok(Self(tenant.unwrap_or_default()))
    }
}

/// A durable subscriber with individual acknowledgement.
#[jms_listener(
    topic = "orders",
    subscription = "audit",
    client_id = "auditor",
    ack = "individual"
)]
pub async fn on_published(_order: Order) {}

/// A subscriber that tolerates duplicates.
#[jms_listener(topic = "orders", ack = "dups_ok")]
pub async fn on_seen(_order: Order) {}

/// A listener with every kind of argument.
#[jms_listener(
    queue = "orders",
    ack = "transacted",
    concurrency = "2-8",
    send_to = "receipts"
)]
pub async fn on_order(
    order: Order,
    #[header("tenant")] tenant: String,
    #[header] attempt: Option<i32>,
    own: Tenant,
    mailer: Bean<Mailer>,
    headers: Headers,
    properties: Properties,
    session: Session,
    message: Message,
    delivery: Delivery,
) -> Result<Reply<Receipt>, ListenerError> {
    let text: &str = &tenant;
    delivery.acknowledge().await?;
    Err::<(), _>("no").or_retry_after(secs(5))?;
    drop((
        text, attempt, own, mailer, headers, properties, session, message,
    ));
    Ok(Reply::new(Receipt { order: order.id }).property("tenant", "x"))
}

#[jms_listener(queue = "a")]
async fn nothing() {}

#[jms_listener(
    topic = "b",
    concurrency = "1",
    id = "b.prices",
    container = "slow",
    ack = "auto"
)]
async fn optional_payload(Payload(order): Payload<Option<Order>>) -> Option<Receipt> {
    order.map(|order| Receipt { order: order.id })
}

#[jms_listener(queue = "c", ack = "manual")]
async fn optional_reply(
    _order: Option<Order>,
    #[header] _private: bool,
) -> Result<Option<Reply<Receipt>>, std::io::Error> {
    Ok(None)
}

#[jms_listener(queue = "d", ack = "client")]
fn blocking(order: Order, _mailer: Bean<Mailer>) -> Result<Receipt, ListenerError> {
    Ok(Receipt { order: order.id })
}

#[jms_listener(queue = "e")]
fn blocking_without_result(text: String) {
    drop(text);
}

type Outcome = Result<(), ListenerError>;

#[jms_listener(queue = "f")]
async fn renamed_result(_number: u64) -> Outcome {
    Ok(())
}

#[jms_listener(id = "local", queue = "g")]
#[corriere::jms_listener(id = "export.orders", queue = "g.export")]
async fn twice(_order: Order) {}

#[jms_listeners]
impl Mailer {
    #[jms_listener(queue = "i")]
    async fn on_email(&self, _order: Order, _other: Bean<Self>) {}

    #[cfg(any())]
    #[jms_listener(queue = "j")]
    async fn not_compiled(&self, _order: Missing) {}
}

fn main() {
    assert_eq!(on_order::DEF.id, "on_order");
    assert_eq!(on_order::DEF.setting("concurrency"), Some("2-8"));
    assert_eq!(on_order::DEF.bean_requests().count(), 1);
    assert!(on_order::DEF.replies && !on_order::DEF.blocking);
    assert!(!nothing::DEF.replies && blocking::DEF.replies && blocking::DEF.blocking);
    assert!(!renamed_result::DEF.blocking && !blocking_without_result::DEF.replies);
    assert_eq!(optional_payload::DEF.id, "b.prices");
    assert!(optional_reply::DEF.replies);
    let ids: Vec<_> = twice::DEFS
        .into_iter()
        .map(|listener| listener.id)
        .collect();
    assert_eq!(ids, ["local", "export.orders"]);
    assert_eq!(twice::EXPORT_ORDERS.setting("queue"), Some("g.export"));
    assert_eq!(twice::LOCAL.setting("queue"), Some("g"));
    assert_eq!(corriere::listener::ListenerDef::all().len(), 13);

    #[jms_listener(queue = "h")]
    async fn within_a_function() {}
    assert_eq!(within_a_function::DEF.id, "within_a_function");
}
