//! Turns this process's counters into rates, latencies and their history.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use corriere_container::listener_container::ListenerContainer;
use corriere_container::listener_container::inspection::Measurement;
use corriere_core::Timestamp;
use serde::Serialize;

use corriere_container::internal::ListenerContainerInspectionInternals;
use corriere_container::sends::SendTable;

pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of intervals over which a rate is averaged.
const RATE_INTERVALS: usize = 5;
/// The number of points in a listener's history, which cover 15 minutes.
const HISTORY_POINTS: usize = 900;

/// The latest values of a counter.
#[derive(Debug, Default)]
struct Rate(VecDeque<(Instant, u64)>);

impl Rate {
    fn record(&mut self, now: Instant, total: u64) {
        self.0.push_back((now, total));
        keep_last(&mut self.0, RATE_INTERVALS + 1);
    }

    fn per_second(&self) -> f64 {
        match (self.0.front(), self.0.back()) {
            (Some((start, first)), Some((end, last))) if start < end => {
                last.saturating_sub(*first) as f64 / (*end - *start).as_secs_f64()
            }
            _ => 0.0,
        }
    }
}

/// What a listener was doing at one time.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct Point {
    pub(crate) time: u64,
    pub(crate) handled_per_s: f64,
    pub(crate) failed_per_s: f64,
    pub(crate) p50_ms: Option<f64>,
    pub(crate) p99_ms: Option<f64>,
}

#[derive(Debug, Default)]
pub(crate) struct ListenerMeter {
    handled: Rate,
    failed: Rate,
    recorded_at: Option<Instant>,
    /// The rates, with the latency of the latest calls, however long ago they were.
    pub(crate) current: Point,
    /// The listener's history, oldest first. Each point has the latency of its own interval.
    pub(crate) history: VecDeque<Point>,
}

impl ListenerMeter {
    fn record(&mut self, now: Instant, time: Timestamp, measurement: &Measurement) {
        self.handled.record(now, measurement.handled);
        self.failed.record(now, measurement.failed);

        let point = |since: Option<Instant>| {
            let latency = measurement.percentiles(since);
            Point {
                time: time.0,
                handled_per_s: self.handled.per_second(),
                failed_per_s: self.failed.per_second(),
                p50_ms: latency.map(|[median, _]| millis(median)),
                p99_ms: latency.map(|[_, p99]| millis(p99)),
            }
        };

        self.current = point(None);
        self.history
            .push_back(point(self.recorded_at.or(Some(now))));
        self.recorded_at = Some(now);
        keep_last(&mut self.history, HISTORY_POINTS);
    }
}

#[derive(Debug, Default)]
pub(crate) struct Meters {
    /// The meters of the listeners. The key is the container's number, because a listener that is
    /// registered again counts from zero.
    listeners: HashMap<u64, ListenerMeter>,
    routes: HashMap<usize, Rate>,
}

impl Meters {
    pub(crate) fn sample(
        &mut self,
        containers: &[ListenerContainer],
        sends: &SendTable,
        time: Timestamp,
    ) {
        let now = Instant::now();
        let mut previous = std::mem::take(&mut self.listeners);
        for container in containers {
            let number = container.container_id().number();
            let mut meter = previous.remove(&number).unwrap_or_default();
            meter.record(now, time, &container.measure());
            self.listeners.insert(number, meter);
        }
        for (index, route) in sends.routes() {
            self.routes
                .entry(index)
                .or_default()
                .record(now, route.sent());
        }
    }

    /// Returns the meter of a listener, or `None` if the listener has been registered since the
    /// latest sample.
    pub(crate) fn listener(&self, container: &ListenerContainer) -> Option<&ListenerMeter> {
        self.listeners.get(&container.container_id().number())
    }

    pub(crate) fn current(&self, container: &ListenerContainer) -> Point {
        self.listener(container)
            .map_or_default(|meter| meter.current)
    }

    pub(crate) fn route_rate(&self, index: usize) -> f64 {
        self.routes.get(&index).map_or(0.0, Rate::per_second)
    }
}

pub(crate) fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

fn keep_last<T>(values: &mut VecDeque<T>, count: usize) {
    values.drain(..values.len().saturating_sub(count));
}
