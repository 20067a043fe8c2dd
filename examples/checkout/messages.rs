//! The queues between the saga and the services, and their payloads.

use std::collections::BTreeMap;

use corriere::prelude::*;

// The queues from which the saga receives.
pub(crate) const ORDERS: Queue<Order> = Queue::new("orders");
pub(crate) const CANCELLATIONS: Queue<Cancellation> = Queue::new("cancellations");
pub(crate) const RESERVED: Queue<Reservation> = Queue::new("reserved");
pub(crate) const PAYMENTS: Queue<Payment> = Queue::new("payments");
pub(crate) const SHIPPED: Queue<Shipment> = Queue::new("shipped");

// The queues to which the saga sends.
pub(crate) const RESERVATIONS: Queue<Order> = Queue::new("reservations");
pub(crate) const RELEASES: Queue<Order> = Queue::new("releases");
pub(crate) const CHARGES: Queue<Order> = Queue::new("charges");
pub(crate) const REFUNDS: Queue<Order> = Queue::new("refunds");
pub(crate) const SHIPMENTS: Queue<Order> = Queue::new("shipments");
pub(crate) const EMAILS: Queue<Email> = Queue::new("emails");

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) order_id: i64,
    pub(crate) email: String,
    pub(crate) cents: i64,
    /// The quantity of each product. The order of the keys is also the order in which the warehouse
    /// locks its rows.
    pub(crate) products: BTreeMap<String, i64>,
}

impl Order {
    pub(crate) fn email(&self, news: &str) -> Email {
        Email {
            order_id: self.order_id,
            to: self.email.clone(),
            text: format!("Order {} {news}.", self.order_id),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Cancellation {
    pub(crate) order_id: i64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Reservation {
    pub(crate) order_id: i64,
    pub(crate) is_in_stock: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Payment {
    pub(crate) order_id: i64,
    pub(crate) is_approved: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Shipment {
    pub(crate) order_id: i64,
    pub(crate) parcel: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Email {
    pub(crate) order_id: i64,
    pub(crate) to: String,
    pub(crate) text: String,
}
