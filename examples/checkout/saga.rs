//! The business process: reserve the stock, charge the customer, ship the order and send an e-mail.

use corriere::prelude::*;

use crate::messages::{
    CANCELLATIONS, CHARGES, Cancellation, EMAILS, ORDERS, Order, PAYMENTS, Payment, REFUNDS,
    RELEASES, RESERVATIONS, RESERVED, Reservation, SHIPMENTS, SHIPPED, Shipment,
};

#[derive(Serialize, Deserialize)]
pub(crate) enum Checkout {
    Reserving(Order),
    Paying(Order),
    Shipping(Order),
    Shipped,
    Cancelled(Order),
}

#[corriere::saga(key = order_id)]
impl Checkout {
    #[start(queue = ORDERS, ignore_late)]
    async fn placed(order: Order, saga: &mut Saga<Self>) -> Self {
        saga.send(RESERVATIONS, &order);
        Self::Reserving(order)
    }

    #[on(queue = RESERVED, after_completion)]
    async fn reserved(&mut self, reservation: Reservation, saga: &mut Saga<Self>) {
        match self {
            Self::Reserving(order) if reservation.is_in_stock => {
                saga.send(CHARGES, order);
                // A real shop would wait for days.
                saga.timeout(Self::OVERDUE, secs(5));
                *self = Self::Paying(order.clone());
            }
            Self::Reserving(_) => self.cancel("a product is out of stock", saga),
            Self::Cancelled(order) if reservation.is_in_stock => saga.send(RELEASES, order),
            _ => {}
        }
    }

    #[on(queue = PAYMENTS, after_completion)]
    async fn paid(&mut self, payment: Payment, saga: &mut Saga<Self>) {
        match self {
            Self::Paying(order) if payment.is_approved => {
                saga.cancel_timeout(Self::OVERDUE);
                saga.send(SHIPMENTS, order);
                *self = Self::Shipping(order.clone());
            }
            Self::Paying(_) => self.cancel("the payment was declined", saga),
            Self::Cancelled(order) if payment.is_approved => saga.send(REFUNDS, order),
            _ => {}
        }
    }

    #[on(queue = SHIPPED)]
    async fn shipped(&mut self, shipment: Shipment, saga: &mut Saga<Self>) {
        if let Self::Shipping(order) = self {
            saga.send(
                EMAILS,
                &order.email(&format!("is on its way as parcel {}", shipment.parcel)),
            );
            saga.complete();
            *self = Self::Shipped;
        }
    }

    #[timeout]
    async fn overdue(&mut self, saga: &mut Saga<Self>) {
        self.cancel("the payment is overdue", saga);
    }

    #[on(queue = CANCELLATIONS, ignore_late)]
    async fn withdrawn(&mut self, _: Cancellation, saga: &mut Saga<Self>) {
        self.cancel("you asked us to", saga);
    }

    /// Cancels the order and undoes the steps so far, unless the order has been paid.
    ///
    /// A reservation or a payment may still be in progress. `reserved` or `paid` undoes that step
    /// when its reply arrives.
    fn cancel(&mut self, reason: &str, saga: &mut Saga<Self>) {
        if let Self::Paying(order) = self {
            saga.send(RELEASES, order);
        }

        if let Self::Reserving(order) | Self::Paying(order) = self {
            saga.send(
                EMAILS,
                &order.email(&format!("was cancelled because {reason}")),
            );
            saga.complete();
            *self = Self::Cancelled(order.clone());
        }
    }
}
