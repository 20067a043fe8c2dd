//! The consumer lag that providers measure, collected for the metrics of the whole process.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::SubscriptionKind;
use crate::destination::Destination;

static GAUGES: Mutex<Vec<Weak<Gauge>>> = Mutex::new(Vec::new());

/// The number of messages that wait at the broker for one queue or subscription.
///
/// Applications publish it as `corriere_consumer_lag_messages`. Clones share the value.
#[derive(Clone, Debug)]
pub struct LagGauge(Arc<Gauge>);

#[derive(Debug)]
struct Gauge {
    destination: Destination,
    subscription: Arc<str>,
    messages: Mutex<Option<u64>>,
    oldest: Mutex<Option<Duration>>,
}

impl LagGauge {
    /// Creates a gauge. The gauge is listed from the time that it gets its first value until its
    /// last clone is dropped.
    #[must_use]
    pub fn register(destination: &Destination, kind: &SubscriptionKind) -> Self {
        let subscription = kind.name().cloned().unwrap_or_default();
        let messages = Default::default();
        let oldest = Default::default();
        let gauge = Arc::new(Gauge {
            destination: destination.clone(),
            subscription,
            messages,
            oldest,
        });

        // Each temporary name would add a series that a metrics recorder cannot remove.
        if !destination.is_temporary() {
            let mut gauges = GAUGES.lock();
            gauges.retain(|gauge| gauge.strong_count() > 0);
            gauges.push(Arc::downgrade(&gauge));
        }

        Self(gauge)
    }

    /// Records the latest measurement.
    pub fn set(&self, messages: u64) {
        *self.0.messages.lock() = Some(messages);
    }

    /// Records how long the oldest of the messages has waited, which applications publish as
    /// `corriere_consumer_lag_seconds`.
    pub fn set_oldest(&self, age: Duration) {
        *self.0.oldest.lock() = Some(age);
    }

    /// Returns the destination, the subscription name and the age of the oldest message, for each
    /// gauge that has recorded an age.
    #[must_use]
    pub fn all_ages() -> Vec<(Destination, Arc<str>, Duration)> {
        Self::list(|gauge| *gauge.oldest.lock())
    }

    /// Returns the destination, the subscription name and the value of each gauge.
    #[must_use]
    pub fn all() -> Vec<(Destination, Arc<str>, u64)> {
        Self::list(|gauge| *gauge.messages.lock())
    }

    fn list<T>(read: fn(&Gauge) -> Option<T>) -> Vec<(Destination, Arc<str>, T)> {
        let mut values = Vec::new();
        for gauge in GAUGES.lock().iter().filter_map(Weak::upgrade) {
            if let Some(value) = read(&gauge) {
                values.push((
                    gauge.destination.clone(),
                    Arc::clone(&gauge.subscription),
                    value,
                ));
            }
        }
        values
    }
}
