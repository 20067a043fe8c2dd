//! `[broker.quotas]`

use std::collections::BTreeMap;

use corriere_core::quota::{Quotas, Resource};

use crate::Named;
use crate::reader::TableReader;
use crate::schema::KeySchema;
use crate::table::Table;

/// A lower limit would not leave room for ordinary frames.
const MIN_BUFFERED_BYTES: i64 = 1024 * 1024;

#[derive(Table)]
struct QuotasConfig {
    #[key(flatten)]
    limits: Limits,
    /// Limits for the members of a group, with the keys above. If several of a user's groups set a key, the
    /// highest value applies.
    #[key(inherited)]
    groups: Named<Limits>,
}

#[derive(Table)]
struct Limits {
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
        Resource::ALL.into_iter().filter_map(|resource| Some((resource, limit(resource)?))).collect()
    }
}

impl Table for Quotas {
    const KEYS: &'static [KeySchema] = QuotasConfig::KEYS;

    fn read(table: &TableReader<'_>) -> Option<Self> {
        let QuotasConfig { limits, groups } = QuotasConfig::read(table)?;
        let groups = groups.iter().map(|(name, limits)| (name.to_owned(), limits.by_resource())).collect();
        Some(Self { limits: limits.by_resource(), groups })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_documents_the_default_quotas() {
        for resource in Resource::ALL {
            let default = Limits::key(resource.key()).default_value(false).unwrap();
            assert_eq!(crate::value::size(&default), Some(resource.default_limit()), "{resource:?}");
        }
    }
}
