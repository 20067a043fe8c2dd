//! `[broker.quotas]`

use std::collections::BTreeMap;

use corriere_core::quota::{Quotas, Resource};

use corriere_config::Named;
use corriere_config::table::Table;

/// A lower limit would not leave room for ordinary frames.
const MIN_BUFFERED_BYTES: i64 = 1024 * 1024;

/// The limits on what one user can make the broker hold.
#[derive(Clone, Debug, PartialEq, Table)]
pub struct QuotasConfig {
    #[key(flatten)]
    limits: Limits,
    /// Limits for the members of a group, with the keys above. If several of a user's groups set a
    /// key, the highest value applies.
    #[key(inherited)]
    pub(super) groups: Named<Limits>,
}

#[derive(Clone, Debug, PartialEq, Table)]
pub(super) struct Limits {
    /// Maximum number of a user's connections.
    #[key(default = 20_000)]
    connections: Option<u32>,
    /// Maximum total number of sessions, producers and open transactions.
    #[key(default = 200_000)]
    sessions: Option<u32>,
    /// Maximum number of consumers and queue browsers.
    #[key(default = 50_000)]
    consumers: Option<u32>,
    /// Maximum number of durable subscriptions.
    #[key(default = 20_000)]
    durable_subscriptions: Option<u32>,
    /// Maximum number of queues and topics that a user has created.
    #[key(default = 100_000)]
    destinations: Option<u32>,
    /// Maximum number of temporary queues and topics.
    #[key(default = 20_000)]
    temporary_destinations: Option<u32>,
    /// Maximum number of scheduled messages.
    #[key(default = 5_000_000)]
    schedules: Option<u32>,
    /// Maximum memory for a user's socket buffers and for everything that the other quotas count.
    #[key(default = "256MiB", min = MIN_BUFFERED_BYTES)]
    buffered_bytes: Option<u64>,
}

impl Limits {
    fn by_resource(&self) -> BTreeMap<Resource, u64> {
        let limit = |resource| match resource {
            Resource::Connections => self.connections.map(u64::from),
            Resource::Sessions => self.sessions.map(u64::from),
            Resource::Consumers => self.consumers.map(u64::from),
            Resource::DurableSubscriptions => self.durable_subscriptions.map(u64::from),
            Resource::Destinations => self.destinations.map(u64::from),
            Resource::TemporaryDestinations => self.temporary_destinations.map(u64::from),
            Resource::Schedules => self.schedules.map(u64::from),
            Resource::BufferedBytes => self.buffered_bytes,
        };
        Resource::ALL
            .into_iter()
            .filter_map(|resource| Some((resource, limit(resource)?)))
            .collect()
    }
}

impl QuotasConfig {
    /// Returns the limits that the table sets.
    #[must_use]
    pub fn quotas(&self) -> Quotas {
        let groups = self
            .groups
            .iter()
            .map(|(name, limits)| (name.to_owned(), limits.by_resource()))
            .collect();
        Quotas {
            limits: self.limits.by_resource(),
            groups,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_documents_the_default_quotas() {
        for resource in Resource::ALL {
            let default = Limits::key(resource.key()).default_value(false).unwrap();
            assert_eq!(
                corriere_config::value::size(&default),
                Some(resource.default_limit()),
                "{resource:?}"
            );
        }
    }
}
