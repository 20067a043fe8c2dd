//! Publishes the state of the listeners as metrics. The state is sampled
//! periodically, so these metrics add no per-message overhead.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use corriere_core::internal::ClockInternals;
use corriere_core::log::DROPPED_LINES;
use corriere_core::provider::LagGauge;
use corriere_core::{Clock, Destination, DiscardReason};
use metrics::{counter, describe_counter, describe_gauge, gauge};
use parking_lot::Mutex;

use super::Components;
use crate::internal::ListenerContainerInternals;
use crate::job::JobStatus;
use crate::listener_container::{ContainerStatus, HoldReason, WeakContainerSet};

/// The name of a gauge, its description and the function that reads its value.
type ListenerGauge = (&'static str, &'static str, fn(&ContainerStatus) -> usize);

/// The name and the description of a gauge.
type LagMetric = (&'static str, &'static str);

/// A gauge, a destination, and the name of a subscription to it.
type LagSeries = (LagMetric, Destination, Arc<str>);

const LAG_MESSAGES: LagMetric = (
    "corriere_consumer_lag_messages",
    "Messages that wait at the broker for a consumer.",
);
const LAG_SECONDS: LagMetric = (
    "corriere_consumer_lag_seconds",
    "Age of the oldest message that waits at the broker for a consumer.",
);

const LISTENER_GAUGES: &[ListenerGauge] = &[
    (
        "corriere_listener_receiving",
        "Whether the listener is active.",
        |status| status.is_receiving().into(),
    ),
    (
        "corriere_listener_workers",
        "Workers of the listener.",
        |status| status.workers,
    ),
    (
        "corriere_listener_busy_workers",
        "Workers that are running the handler.",
        |status| status.busy,
    ),
    (
        "corriere_listener_stalled_workers",
        "Workers whose handler is stalled.",
        |status| status.stalled,
    ),
];

#[derive(Debug, Default)]
pub(super) struct Sampler {
    /// The latest status of each listener, or `None` if the listener has been unregistered.
    listeners: Mutex<HashMap<&'static str, Option<ContainerStatus>>>,
    /// Every reason for which each listener has been held back so far. When a hold ends, its series
    /// is kept with the value 0.
    holds: Mutex<HashSet<(&'static str, HoldReason)>>,
    /// The latest lag of each subscription, or `None` if it has no consumer any more.
    lags: Mutex<HashMap<LagSeries, Option<f64>>>,
}

impl Sampler {
    pub(super) fn sample(&self, components: &Components) {
        self.sample_listeners(&components.listeners);
        self.sample_lags();

        describe_counter!(
            "corriere_clock_steps_total",
            "Steps of the system clock by a second or more."
        );
        counter!("corriere_clock_steps_total").absolute(Clock::system_steps());
        describe_counter!(
            "corriere_log_dropped_lines_total",
            "Log lines that could not be written."
        );
        counter!("corriere_log_dropped_lines_total")
            .absolute(DROPPED_LINES.load(Ordering::Relaxed));

        describe_counter!(
            "corriere_discarded_messages_total",
            "Messages dropped without being consumed or dead-lettered."
        );
        for reason in DiscardReason::ALL {
            counter!("corriere_discarded_messages_total", "reason" => reason.name())
                .absolute(reason.total());
        }
    }

    fn sample_lags(&self) {
        let mut lags = self.lags.lock();
        lags.retain(|_, lag| lag.take().is_some());

        let mut record = |series: LagSeries, value: f64| {
            let lag = lags.entry(series).or_default();
            *lag = Some(value.max(lag.unwrap_or(0.0)));
        };
        for (destination, subscription, messages) in LagGauge::all() {
            record((LAG_MESSAGES, destination, subscription), messages as f64);
        }
        for (destination, subscription, age) in LagGauge::all_ages() {
            record((LAG_SECONDS, destination, subscription), age.as_secs_f64());
        }

        for (&((name, description), ref destination, ref subscription), lag) in &*lags {
            describe_gauge!(name, description);
            let labels = [
                ("destination", destination.to_string()),
                ("subscription", String::from(&**subscription)),
            ];
            // Report NaN for a subscription without a consumer. A recorder cannot remove the
            // series, and a lag of zero would suggest that a stopped listener has caught up.
            gauge!(name, &labels).set(lag.unwrap_or(f64::NAN));
        }
    }

    fn sample_listeners(&self, registry: &WeakContainerSet) {
        let mut listeners = self.listeners.lock();
        // A recorder cannot remove a series, so the gauges of an unregistered listener are set to
        // zero once.
        listeners.retain(|_, status| status.take().is_some());
        for container in registry.all() {
            listeners.insert(container.listener().id, Some(container.status()));
            if let Some(job) = &container.settings().job {
                sample_job(container.listener().id, &job.status());
            }
        }

        for &(name, description, read) in LISTENER_GAUGES {
            describe_gauge!(name, description);
            for (&id, status) in &*listeners {
                gauge!(name, "listener" => id).set(status.as_ref().map_or(0, read) as f64);
            }
        }

        let reason_of = |id| Some(listeners.get(id)?.as_ref()?.hold.as_ref()?.reason);
        let mut holds = self.holds.lock();
        holds.extend(
            listeners
                .keys()
                .filter_map(|id| Some((*id, reason_of(*id)?))),
        );
        describe_gauge!(
            "corriere_listener_held",
            "Whether the listener is held back for this reason."
        );
        for &(id, reason) in &*holds {
            let is_held = reason_of(id) == Some(reason);
            gauge!("corriere_listener_held", "listener" => id, "reason" => reason.to_string())
                .set(u8::from(is_held));
        }
    }
}

fn sample_job(job: &'static str, status: &JobStatus) {
    for (name, description, time) in [
        (
            "corriere_job_last_run_timestamp_seconds",
            "Latest completed occurrence.",
            status.last_run,
        ),
        (
            "corriere_job_next_run_timestamp_seconds",
            "First occurrence that has not been sent.",
            status.next_run,
        ),
    ] {
        describe_gauge!(name, description);
        // Prometheus reserves the label `job` for the scrape target.
        gauge!(name, "job_id" => job).set(time.unwrap_or_default().0 as f64 / 1_000.0);
    }
}
