//! Records metrics for sent messages and limits the cardinality of the `destination` label.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Instant;

use corriere_core::Destination;
use metrics::{Counter, Histogram, IntoF64, Label, counter, histogram};
use parking_lot::RwLock;

/// The maximum number of destinations that get their own `destination` label value. Metrics
/// recorders never remove a time series, so dynamically generated destination names could otherwise
/// exhaust memory.
const MAX_LABELLED_DESTINATIONS: usize = 1000;

const KINDS: [&str; 2] = ["queue", "topic"];

static REGISTRY: LazyLock<Registry> = LazyLock::new(Registry::new);

thread_local! {
    /// The metric series of this thread's latest send. It is cached so that consecutive sends to
    /// the same destination search the registry only once.
    static LATEST: RefCell<Option<(Destination, Arc<Series>)>> = const { RefCell::new(None) };
}

/// Returns the `kind` and `destination` labels that identify `destination` in metrics.
#[must_use]
pub fn destination_labels(destination: &Destination) -> Vec<Label> {
    REGISTRY.series(destination).labels.clone()
}

/// A histogram value that measures the seconds since an instant. The clock is read only if a
/// metrics recorder uses the value.
#[derive(Clone, Copy, Debug)]
pub struct SecondsSince(pub Instant);

impl IntoF64 for SecondsSince {
    fn into_f64(self) -> f64 {
        self.0.elapsed().as_secs_f64()
    }
}

/// A per-destination cache of metric handles. The cache avoids building labels and looking up
/// metrics on every send.
struct Registry {
    named: RwLock<HashMap<Destination, Arc<Series>>>,
    /// One metric series for all temporary queues, and one for all temporary topics.
    temporary: [Arc<Series>; 2],
    /// Catch-all metric series for new destinations once `MAX_LABELLED_DESTINATIONS` is reached:
    /// one for queues and one for topics.
    overflow: [Arc<Series>; 2],
}

impl Registry {
    fn new() -> Self {
        let shared = |name| KINDS.map(|kind| Series::new(kind, name));
        Self {
            named: RwLock::default(),
            temporary: shared(super::TEMPORARY),
            overflow: shared("(other)"),
        }
    }

    fn series(&self, destination: &Destination) -> Arc<Series> {
        let kind = usize::from(destination.is_topic());
        if destination.is_temporary() {
            return Arc::clone(&self.temporary[kind]);
        }

        let named = self.named.read();
        let overflow = (named.len() >= MAX_LABELLED_DESTINATIONS).then_some(&self.overflow[kind]);
        if let Some(series) = named.get(destination).or(overflow) {
            return Arc::clone(series);
        }
        drop(named);

        let series = Series::new(KINDS[kind], destination.name());
        Arc::clone(
            self.named
                .write()
                .entry(destination.clone())
                .or_insert(series),
        )
    }
}

/// The send metrics for one value of the `destination` label. They are registered with the recorder
/// lazily, on the first send.
#[derive(Debug)]
struct Series {
    labels: Vec<Label>,
    handles: OnceLock<(Counter, Histogram)>,
}

impl Series {
    fn new(kind: &'static str, name: &str) -> Arc<Self> {
        let labels = vec![
            Label::new("kind", kind),
            Label::new("destination", name.to_owned()),
        ];
        Arc::new(Self {
            labels,
            handles: OnceLock::new(),
        })
    }

    fn register(&self) -> (Counter, Histogram) {
        let labels = || self.labels.clone();
        let sent =
            counter!(description: "Messages sent.", "corriere_sent_messages_total", labels());
        (
            sent,
            histogram!(description: "Duration of sends.", "corriere_send_duration_seconds", labels()),
        )
    }
}

/// A timer that measures the duration of one send.
#[derive(Debug)]
pub(super) struct SendTimer {
    series: Arc<Series>,
    started_at: Instant,
}

impl SendTimer {
    pub(super) fn start(destination: &Destination) -> Self {
        let series = LATEST.with_borrow_mut(|latest| {
            if let Some((known, series)) = &*latest
                && known == destination
            {
                return Arc::clone(series);
            }

            let series = REGISTRY.series(destination);
            *latest = Some((destination.clone(), Arc::clone(&series)));
            series
        });
        Self {
            series,
            started_at: Instant::now(),
        }
    }

    pub(super) fn finish(self, error_type: Option<&'static str>) {
        let (sent, duration) = self.series.handles.get_or_init(|| self.series.register());
        duration.record(SecondsSince(self.started_at));

        match error_type {
            None => sent.increment(1),
            Some(error_type) => {
                let mut labels = self.series.labels.clone();
                labels.push(Label::new("error_type", error_type));
                counter!(description: "Sends that failed.", "corriere_send_errors_total", labels)
                    .increment(1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use corriere_core::DestinationKind;

    use super::*;

    #[test]
    fn number_of_destination_labels_is_bounded() {
        let registry = Registry::new();
        let label =
            |destination: Destination| registry.series(&destination).labels[1].value().to_owned();
        let queue = |index| Destination::queue(&format!("q{index}")).unwrap();
        assert_eq!(
            label(Destination::temporary(DestinationKind::Queue, "ID:1").unwrap()),
            "(temporary)"
        );
        for index in 0..MAX_LABELLED_DESTINATIONS {
            assert_eq!(label(queue(index)), format!("q{index}"));
        }
        assert_eq!(label(queue(MAX_LABELLED_DESTINATIONS)), "(other)");
        assert_eq!(label(queue(0)), "q0");
    }
}
