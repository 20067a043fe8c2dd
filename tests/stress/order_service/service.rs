//! The order service. It uses only what the guide teaches, and changes no setting.

use std::time::Duration;

use corriere::prelude::*;

/// The time in which a customer can cancel, and in which the first carrier must confirm.
pub(super) const WINDOW: Duration = Duration::from_secs(3);
pub(super) const LEDGER_TABLE: &str =
    "CREATE TABLE IF NOT EXISTS ledger (order_id BIGINT, fact TEXT)";
pub(super) const LISTENERS: [ListenerDef; 6] = [
    Purchase::DEFS,
    Shipping::DEFS,
    Carriage::DEFS,
    bill::DEF,
    book_carrier::DEF,
    write_ledger::DEF,
];

pub(super) const PURCHASES: Queue<PurchaseEvent> = Queue::new("purchases");
pub(super) const BILLED: Topic<i64> = Topic::new("billed");
const ACCEPTED: Topic<i64> = Topic::new("accepted");
const CARRIAGES: Queue<CarriageEvent> = Queue::new("carriages");
const BOOKINGS: Queue<Booking> = Queue::new("bookings");
const LEDGER: Queue<(i64, String)> = Queue::new("ledger");

/// Returns whether the order is billed before it is placed, instead of after it is accepted.
pub(super) fn is_prepaid(order_id: i64) -> bool {
    order_id % 4 == 1
}

pub(super) fn is_ignored_by_first_carrier(order_id: i64) -> bool {
    order_id % 5 == 0
}

#[derive(Serialize, Deserialize)]
pub(super) enum PurchaseEvent {
    Placed(i64),
    Cancelled(i64),
}

/// Accepts an order unless the customer cancels it in time.
#[derive(Serialize, Deserialize)]
struct Purchase {
    is_accepted: bool,
}

#[corriere::saga(queue = PURCHASES, key = self, key_type = i64)]
impl Purchase {
    #[start(PurchaseEvent::Placed)]
    async fn placed(_order_id: i64, saga: &mut Saga<Self>) -> Self {
        saga.timeout(Self::WINDOW_CLOSED, WINDOW);
        Self { is_accepted: false }
    }

    #[on(PurchaseEvent::Cancelled, after_completion)]
    async fn cancelled(&mut self, order_id: i64, saga: &mut Saga<Self>) {
        let fact = if self.is_accepted {
            "returned"
        } else {
            "cancelled"
        };
        saga.send(LEDGER, &(order_id, fact.to_owned()));
        saga.complete();
    }

    #[timeout]
    async fn window_closed(&mut self, saga: &mut Saga<Self>) {
        self.is_accepted = true;
        saga.send(ACCEPTED, &saga.key());
        saga.complete();
    }
}

/// Ships an order once it is both accepted and billed.
#[derive(Default, Serialize, Deserialize)]
struct Shipping {
    is_accepted: bool,
    is_billed: bool,
}

#[corriere::saga(key = self, key_type = i64)]
impl Shipping {
    #[start(topic = ACCEPTED)]
    async fn accepted(&mut self, _order_id: i64, saga: &mut Saga<Self>) {
        self.is_accepted = true;
        self.ship_if_ready(saga);
    }

    #[start(topic = BILLED)]
    async fn billed(&mut self, _order_id: i64, saga: &mut Saga<Self>) {
        self.is_billed = true;
        self.ship_if_ready(saga);
    }

    fn ship_if_ready(&self, saga: &mut Saga<Self>) {
        if self.is_accepted && self.is_billed {
            saga.send(CARRIAGES, &CarriageEvent::Requested(saga.key()));
            saga.complete();
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
enum Carrier {
    First,
    Second,
}

#[derive(Serialize, Deserialize)]
struct Booking {
    order_id: i64,
    carrier: Carrier,
}

#[derive(Serialize, Deserialize)]
enum CarriageEvent {
    Requested(i64),
    Confirmed(Booking),
}

/// Turns to the second carrier if the first does not confirm in time.
#[derive(Serialize, Deserialize)]
struct Carriage {
    carrier: Carrier,
}

#[corriere::saga(queue = CARRIAGES, key = order_id, key_type = i64)]
impl Carriage {
    #[start(CarriageEvent::Requested, key = self)]
    async fn requested(order_id: i64, saga: &mut Saga<Self>) -> Self {
        saga.send(
            BOOKINGS,
            &Booking {
                order_id,
                carrier: Carrier::First,
            },
        );
        saga.timeout_with(Self::ESCALATED, WINDOW, &Carrier::Second);
        Self {
            carrier: Carrier::First,
        }
    }

    #[on(CarriageEvent::Confirmed, after_completion)]
    async fn confirmed(&mut self, booking: Booking, saga: &mut Saga<Self>) {
        let Booking { order_id, carrier } = booking;
        if carrier == self.carrier {
            saga.send(LEDGER, &(order_id, format!("shipped {carrier:?}")));
            saga.complete();
        } else {
            saga.send(LEDGER, &(order_id, format!("revoked {carrier:?}")));
        }
    }

    #[timeout]
    async fn escalated(&mut self, carrier: Carrier, saga: &mut Saga<Self>) {
        self.carrier = carrier;
        saga.send(
            BOOKINGS,
            &Booking {
                order_id: saga.key(),
                carrier,
            },
        );
    }
}

#[jms_listener(topic = ACCEPTED, shared, subscription = "billing", send_to = BILLED)]
async fn bill(order_id: i64, _inbox: Inbox) -> Option<i64> {
    if is_prepaid(order_id) {
        None
    } else {
        Some(order_id)
    }
}

#[jms_listener(queue = BOOKINGS, send_to = CARRIAGES)]
async fn book_carrier(booking: Booking, _inbox: Inbox) -> Option<CarriageEvent> {
    if booking.carrier == Carrier::First && is_ignored_by_first_carrier(booking.order_id) {
        return None;
    }
    Some(CarriageEvent::Confirmed(booking))
}

#[jms_listener(queue = LEDGER)]
async fn write_ledger(entry: (i64, String), mut inbox: Inbox) -> sqlx::Result<()> {
    let insert = sqlx::query("INSERT INTO ledger VALUES ($1, $2)")
        .bind(entry.0)
        .bind(entry.1);
    insert.execute(&mut *inbox).await.map(drop)
}
