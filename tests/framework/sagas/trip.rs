//! A trip booking: the flight and the hotel are requested in parallel, and the traveller gets both
//! or neither.

use corriere::prelude::*;

const HOUR: u64 = 60 * 60;
const DAY: u64 = 24 * HOUR;

#[derive(Serialize, Deserialize)]
struct TripRequest {
    trip_id: u64,
    city: String,
}

/// A supplier's answer. It has no reference if the supplier is sold out.
#[derive(Serialize, Deserialize)]
struct SupplierReply {
    trip_id: u64,
    reference: Option<String>,
}

/// What the traveller is told.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Outcome {
    Confirmed { flight: String, hotel: String },
    SoldOut,
    Expired,
}

const TRIPS: Queue<TripRequest> = Queue::new("trips");
const FLIGHT_REQUESTS: Queue<TripRequest> = Queue::new("flight.requests");
const HOTEL_REQUESTS: Queue<TripRequest> = Queue::new("hotel.requests");
const FLIGHT_REPLIES: Queue<SupplierReply> = Queue::new("flight.replies");
const HOTEL_REPLIES: Queue<SupplierReply> = Queue::new("hotel.replies");
const FLIGHT_CANCELLATIONS: Queue<String> = Queue::new("flight.cancellations");
const HOTEL_CANCELLATIONS: Queue<String> = Queue::new("hotel.cancellations");
const OUTCOMES: Queue<Outcome> = Queue::new("trip.outcomes");

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Trip {
    /// Holds the references of the bookings made so far.
    Booking {
        flight: Option<String>,
        hotel: Option<String>,
    },
    Confirmed,
    Cancelled,
}

#[corriere::saga(key = trip_id)]
impl Trip {
    #[start(queue = TRIPS)]
    async fn requested(request: TripRequest, saga: &mut Saga<Self>) -> Self {
        saga.send(FLIGHT_REQUESTS, &request);
        saga.send(HOTEL_REQUESTS, &request);
        saga.timeout(Self::EXPIRED, secs(30 * DAY));
        Self::Booking {
            flight: None,
            hotel: None,
        }
    }

    /// Also runs after completion, because a booking that comes too late must be cancelled.
    #[on(queue = FLIGHT_REPLIES, after_completion)]
    async fn flight_replied(&mut self, reply: SupplierReply, saga: &mut Saga<Self>) {
        match (&mut *self, reply.reference) {
            (
                Self::Booking {
                    flight: flight @ None,
                    ..
                },
                Some(reference),
            ) => {
                *flight = Some(reference);
                self.confirm_if_booked(saga);
            }
            (Self::Booking { flight: None, .. }, None) => self.cancel(&Outcome::SoldOut, saga),
            (_, Some(reference)) => {
                saga.send(FLIGHT_CANCELLATIONS, &reference);
            }
            (_, None) => {}
        }
    }

    #[on(queue = HOTEL_REPLIES, after_completion)]
    async fn hotel_replied(&mut self, reply: SupplierReply, saga: &mut Saga<Self>) {
        match (&mut *self, reply.reference) {
            (
                Self::Booking {
                    hotel: hotel @ None,
                    ..
                },
                Some(reference),
            ) => {
                *hotel = Some(reference);
                self.confirm_if_booked(saga);
            }
            (Self::Booking { hotel: None, .. }, None) => self.cancel(&Outcome::SoldOut, saga),
            (_, Some(reference)) => {
                saga.send(HOTEL_CANCELLATIONS, &reference);
            }
            (_, None) => {}
        }
    }

    #[timeout]
    async fn expired(&mut self, saga: &mut Saga<Self>) {
        self.cancel(&Outcome::Expired, saga);
    }

    fn confirm_if_booked(&mut self, saga: &mut Saga<Self>) {
        if let Self::Booking {
            flight: Some(flight),
            hotel: Some(hotel),
        } = self
        {
            saga.send(
                OUTCOMES,
                &Outcome::Confirmed {
                    flight: flight.clone(),
                    hotel: hotel.clone(),
                },
            );
            saga.complete();
            *self = Self::Confirmed;
        }
    }

    /// Compensates for the bookings made so far, and ends the trip.
    fn cancel(&mut self, outcome: &Outcome, saga: &mut Saga<Self>) {
        if let Self::Booking { flight, hotel } = self {
            if let Some(reference) = flight.take() {
                saga.send(FLIGHT_CANCELLATIONS, &reference);
            }
            if let Some(reference) = hotel.take() {
                saga.send(HOTEL_CANCELLATIONS, &reference);
            }
            saga.send(OUTCOMES, outcome);
            saga.complete();
            *self = Self::Cancelled;
        }
    }
}

fn to_rome(trip_id: u64) -> TripRequest {
    TripRequest {
        trip_id,
        city: "Rome".into(),
    }
}

fn booked(trip_id: u64, reference: &str) -> SupplierReply {
    SupplierReply {
        trip_id,
        reference: Some(reference.into()),
    }
}

fn sold_out(trip_id: u64) -> SupplierReply {
    SupplierReply {
        trip_id,
        reference: None,
    }
}

fn confirmed(flight: &str, hotel: &str) -> Outcome {
    Outcome::Confirmed {
        flight: flight.into(),
        hotel: hotel.into(),
    }
}

#[corriere::test]
async fn trip_is_confirmed_when_both_suppliers_book(app: TestApp) {
    let app = app.listeners(Trip::DEFS).start().await;

    app.send(TRIPS, &to_rome(1)).await;
    assert_eq!(app.take_one(FLIGHT_REQUESTS).await.city, "Rome");
    assert_eq!(app.take_one(HOTEL_REQUESTS).await.city, "Rome");

    app.send(HOTEL_REPLIES, &booked(1, "H-1")).await;
    app.send(FLIGHT_REPLIES, &booked(1, "F-1")).await;
    assert_eq!(app.take_one(OUTCOMES).await, confirmed("F-1", "H-1"));
    assert!(app.is_saga_completed::<Trip>(1).await);
    assert_eq!(app.saga_state::<Trip>(1).await, Some(Trip::Confirmed));

    // Completing the trip has cancelled its timeout.
    app.advance(secs(30 * DAY));
    app.idle().await.assert_empty(OUTCOMES);
    app.settled(Trip::EXPIRED_DEF).await.acked().times(0);
    app.assert_empty(FLIGHT_CANCELLATIONS);
    app.assert_empty(HOTEL_CANCELLATIONS);
}

#[corriere::test]
async fn flight_is_cancelled_when_the_hotel_is_sold_out(app: TestApp) {
    let app = app.listeners(Trip::DEFS).start().await;

    app.send(TRIPS, &to_rome(2)).await;
    app.idle().await;
    app.send(FLIGHT_REPLIES, &booked(2, "F-2")).await;
    assert_eq!(
        app.saga_state::<Trip>(2).await,
        Some(Trip::Booking {
            flight: Some("F-2".into()),
            hotel: None
        })
    );

    app.send(HOTEL_REPLIES, &sold_out(2)).await;
    assert_eq!(app.take_one(FLIGHT_CANCELLATIONS).await, "F-2");
    assert_eq!(app.take_one(OUTCOMES).await, Outcome::SoldOut);
    assert_eq!(app.saga_state::<Trip>(2).await, Some(Trip::Cancelled));
    app.assert_empty(HOTEL_CANCELLATIONS);
}

#[corriere::test]
async fn trip_expires_after_30_days_and_a_late_booking_is_cancelled(app: TestApp) {
    let app = app.listeners(Trip::DEFS).start().await;

    app.send(TRIPS, &to_rome(3)).await;
    app.idle().await;
    app.send(FLIGHT_REPLIES, &booked(3, "F-3")).await;
    app.idle().await;

    app.advance(secs(29 * DAY));
    assert!(!app.is_saga_completed::<Trip>(3).await);

    app.advance(secs(DAY));
    assert_eq!(app.saga_state::<Trip>(3).await, Some(Trip::Cancelled));
    assert_eq!(app.take_one(OUTCOMES).await, Outcome::Expired);
    assert_eq!(app.take_one(FLIGHT_CANCELLATIONS).await, "F-3");

    app.send(HOTEL_REPLIES, &booked(3, "H-3")).await;
    assert_eq!(app.take_one(HOTEL_CANCELLATIONS).await, "H-3");
    app.idle().await.assert_empty(OUTCOMES);
}

#[corriere::test]
async fn reply_before_the_start_is_delivered_after_it(app: TestApp) {
    let app = app.listeners(Trip::DEFS).start().await;

    app.send(HOTEL_REPLIES, &booked(4, "H-4")).await;
    assert_eq!(app.saga_state::<Trip>(4).await, None);

    app.send(TRIPS, &to_rome(4)).await;
    assert_eq!(
        app.saga_state::<Trip>(4).await,
        Some(Trip::Booking {
            flight: None,
            hotel: Some("H-4".into())
        })
    );

    app.send(FLIGHT_REPLIES, &booked(4, "F-4")).await;
    assert_eq!(app.take_one(OUTCOMES).await, confirmed("F-4", "H-4"));
}

#[corriere::test]
async fn reply_is_dead_lettered_if_the_start_never_comes(app: TestApp) {
    let app = app.listeners(Trip::DEFS).start().await;

    app.send(HOTEL_REPLIES, &booked(5, "H-5")).await;
    app.idle().await;

    app.advance(secs(HOUR + 1));
    assert_eq!(app.saga_state::<Trip>(5).await, None);
    assert_eq!(app.dead_letters(HOTEL_REPLIES).await.len(), 1);
}
