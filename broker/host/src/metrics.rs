//! Converts the statistics of the embedded broker to metrics. The admin API uses the same names and
//! labels.

use std::collections::HashMap;

use corriere_broker::internal::{BrokerInternals, DESTINATION_COUNTERS, DESTINATION_GAUGES};
use corriere_broker::{Broker, DestinationStats};
use corriere_core::Destination;
use corriere_templates::telemetry::metrics::destination_labels;
use metrics::{counter, describe_counter, describe_gauge, gauge};

const OLDEST_AGE: &str = "corriere_destination_oldest_message_age_seconds";

const DAMAGED: &str = "corriere_destination_damaged_messages";

/// Publishes broker statistics as metrics.
///
/// Each counter is incremented by the change since the previous sample. Absolute values would be
/// wrong, because several destinations can share a label and a recreated destination restarts its
/// statistics at zero.
#[derive(Debug, Default)]
pub(crate) struct BrokerMetrics {
    previous: HashMap<Destination, DestinationStats>,
}

impl BrokerMetrics {
    pub(crate) fn sample(&mut self, broker: &Broker) {
        let status = broker.status();
        gauge!(description: "Size of the messages in memory.", "corriere_broker_memory_used_bytes")
            .set(status.memory_used as f64);
        if let Some(store) = &status.store {
            gauge!(description: "Size of the journal.", "corriere_broker_store_used_bytes")
                .set(store.used as f64);
            if let Some(limit) = store.limit {
                gauge!(description: "The store limit.", "corriere_broker_store_limit_bytes")
                    .set(limit as f64);
            }
        }
        if let Some(temp) = &status.temp_storage {
            gauge!(description: "Temporary storage in use.", "corriere_broker_temp_used_bytes")
                .set(temp.used as f64);
            if let Some(limit) = temp.limit {
                gauge!(description: "The limit of temporary storage.", "corriere_broker_temp_limit_bytes")
                    .set(limit as f64);
            }
        }

        let previous = std::mem::take(&mut self.previous);
        // A recorder cannot remove a series, so the gauges of a deleted destination are set to
        // zero.
        let mut groups: HashMap<_, _> = previous
            .keys()
            .map(|known| (destination_labels(known), Vec::new()))
            .collect();
        for now in &status.destinations {
            let before = previous.get(&now.destination).copied().unwrap_or_default();
            groups
                .entry(destination_labels(&now.destination))
                .or_default()
                .push((before, now));
            self.previous.insert(now.destination.clone(), now.stats);
        }

        for &(name, description, read) in DESTINATION_GAUGES {
            let name = format!("corriere_{name}");
            describe_gauge!(name.clone(), description);
            for (labels, samples) in &groups {
                let total: u64 = samples.iter().map(|(_, now)| read(now)).sum();
                gauge!(name.clone(), labels.clone()).set(total as f64);
            }
        }
        describe_gauge!(OLDEST_AGE, "Time since the oldest pending message arrived.");
        for (labels, samples) in &groups {
            let oldest = samples
                .iter()
                .filter_map(|(_, now)| now.oldest_message_age)
                .max();
            gauge!(OLDEST_AGE, labels.clone()).set(oldest.unwrap_or_default().as_secs_f64());
        }
        if let Some(scrub) = &status.scrub {
            gauge!(description: "Whether the journal is damaged.", "corriere_broker_store_damaged")
                .set(u8::from(scrub.damage.is_some()));
            counter!(description: "Complete passes of the scrubber.", "corriere_broker_store_scrubs_total")
                .absolute(scrub.passes);
            describe_gauge!(DAMAGED, "Stored messages that cannot be read.");
            for (labels, samples) in &groups {
                let counts = samples
                    .iter()
                    .filter_map(|(_, now)| scrub.damaged_messages.get(&now.destination));
                gauge!(DAMAGED, labels.clone()).set(counts.sum::<u64>() as f64);
            }
        }
        for &(name, description, read) in DESTINATION_COUNTERS {
            let name = format!("corriere_{name}");
            describe_counter!(name.clone(), description);
            for (labels, samples) in &groups {
                let increases = samples.iter().map(|(before, now)| {
                    let now = read(&now.stats);
                    now.checked_sub(read(before)).unwrap_or(now)
                });
                counter!(name.clone(), labels.clone()).increment(increases.sum());
            }
        }
    }
}
