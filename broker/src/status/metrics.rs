//! Defines the metrics of a destination, which both the application and the admin API publish.

use super::DestinationStatus;
use super::stats::DestinationStats;

/// A metric's name without the prefix `corriere_`, its help text, and the function that reads it.
pub type Metric<T> = (&'static str, &'static str, fn(&T) -> u64);

/// The gauges that can be added up over several destinations.
pub const DESTINATION_GAUGES: &[Metric<DestinationStatus>] = &[
    (
        "destination_pending_messages",
        "Messages in the destination, including those in flight.",
        |it| it.stats.pending,
    ),
    (
        "destination_in_flight_messages",
        "Messages dispatched but not acknowledged.",
        |it| it.stats.in_flight,
    ),
    ("destination_consumers", "Open consumers.", |it| {
        it.consumers as u64
    }),
    (
        "destination_blocked_sends",
        "Sends blocked by flow control.",
        |it| it.blocked_sends as u64,
    ),
    (
        "destination_paused",
        "Whether an operator has paused the queue.",
        |it| it.is_paused.into(),
    ),
];

/// The counters, which start at zero when the destination is created.
pub const DESTINATION_COUNTERS: &[Metric<DestinationStats>] = &[
    (
        "destination_enqueued_total",
        "Messages sent, moved or imported to the destination.",
        |it| it.enqueued + it.moved_in,
    ),
    (
        "destination_acknowledged_total",
        "Messages acknowledged by consumers.",
        |it| it.acknowledged,
    ),
    ("destination_redelivered_total", "Redeliveries.", |it| {
        it.redelivered
    }),
    (
        "destination_dead_lettered_total",
        "Messages dead-lettered after failed deliveries.",
        |it| it.dead_lettered,
    ),
    (
        "destination_expired_total",
        "Messages that expired.",
        |it| it.expired,
    ),
    (
        "destination_dropped_total",
        "Messages discarded by a policy or limit.",
        |it| it.discarded + it.evicted,
    ),
];
