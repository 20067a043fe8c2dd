//! The options that a listen URL gets from the rest of the `[broker]` table.

use std::time::Duration;

use corriere_activemq::negotiation::WireFormatOptions;

use crate::config::EmbeddedBrokerConfig;

/// Adds the defaults that depend on the store to a configured listen URL.
///
/// A standby or another member can replace a frozen master within seconds, but clients leave that
/// master only when its silence exceeds the negotiated inactivity timeout. ActiveMQ's client needs
/// up to two such periods to notice.
pub(crate) fn with_defaults(configured: &str, table: &EmbeddedBrokerConfig) -> String {
    let mut url = configured.to_owned();
    let offers_openwire = matches!(
        url.split([':', '+']).next(),
        Some("tcp" | "ssl" | "nio" | "auto")
    );
    if !offers_openwire {
        return url;
    }
    let Some(lease) = frozen_master_timeout(table) else {
        return url;
    };

    let default = WireFormatOptions::default();
    for (option, value) in [
        (
            "wireFormat.maxInactivityDuration=",
            default.maximum_inactivity.unwrap_or(lease).min(lease / 2),
        ),
        (
            "wireFormat.maxInactivityDurationInitalDelay=",
            default.initial_delay.min(lease),
        ),
    ] {
        if !configured.contains(option) {
            let separator = if url.contains('?') { '&' } else { '?' };
            url = format!("{url}{separator}{option}{}", value.as_millis());
        }
    }
    url
}

/// Returns how long clients should wait for a frozen master, or `None` if no other broker can
/// replace it.
fn frozen_master_timeout(table: &EmbeddedBrokerConfig) -> Option<Duration> {
    if let Some(replication) = &table.replication {
        // An election is faster than the pauses that a client's garbage collector can cause.
        Some(
            replication
                .value
                .election_timeout
                .saturating_mul(4)
                .max(Duration::from_secs(10)),
        )
    } else if table.standby && table.store.url.is_some() {
        Some(table.store.lease_duration)
    } else {
        None
    }
}
