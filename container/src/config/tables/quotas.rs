//! Schema and parser of `[broker.quotas]`.

use std::collections::BTreeMap;

use corriere_core::quota::{Quotas, Resource};

use crate::config::reader::TableReader;
use crate::config::schema::{KeySchema, Kind};
use crate::config::value;

/// A lower limit would not leave room for ordinary frames.
const MIN_BUFFERED_BYTES: u64 = 1024 * 1024;

const fn count(resource: Resource, default: &'static str, description: &'static str) -> KeySchema {
    KeySchema::new(resource.key(), Kind::Integer { min: 0, max: u32::MAX as i64 }, description)
        .default(default)
}

const LIMITS: [KeySchema; Resource::ALL.len()] = [
    count(Resource::Connections, "20000", "Maximum number of a user's connections."),
    count(Resource::Sessions, "200000", "Maximum total number of sessions, producers and open transactions."),
    count(Resource::Consumers, "50000", "Maximum number of consumers and queue browsers."),
    count(Resource::DurableSubscriptions, "20000", "Maximum number of durable subscriptions."),
    count(Resource::Destinations, "100000", "Maximum number of queues and topics that a user has created."),
    count(Resource::TemporaryDestinations, "20000", "Maximum number of temporary queues and topics."),
    count(Resource::Schedules, "5000000", "Maximum number of scheduled messages."),
    KeySchema::new(
        Resource::BufferedBytes.key(),
        Kind::Size { min: MIN_BUFFERED_BYTES, max: None },
        "Maximum memory for a user's socket buffers and for everything that the other quotas count.",
    )
    .default("\"256MiB\""),
];

/// The keys of a group, which has no defaults of its own.
const GROUP_KEYS: [KeySchema; LIMITS.len()] = {
    let (mut keys, mut index) = (LIMITS, 0);
    while index < keys.len() {
        keys[index].default = None;
        index += 1;
    }
    keys
};

const KEYS: [KeySchema; LIMITS.len() + 1] = {
    let groups = KeySchema::new(
        "groups",
        Kind::Tables(&GROUP_KEYS),
        "Limits for the members of a group, with the keys above. If several of a user's groups set a key, the \
         highest value applies.",
    );
    let (mut keys, mut index) = ([groups; LIMITS.len() + 1], 0);
    while index < LIMITS.len() {
        keys[index] = LIMITS[index];
        index += 1;
    }
    keys
};

pub(super) const QUOTAS: KeySchema = KeySchema::new(
    "quotas",
    Kind::Table(&KEYS),
    "Limits on what each remote user can make the broker hold. Without users, they apply to each connection.",
);

pub(super) fn read(table: &TableReader<'_>) -> Quotas {
    let groups = table.tables("groups").into_iter().map(|(name, group)| (name.to_owned(), limits(&group)));
    Quotas { limits: limits(table), groups: groups.collect() }
}

fn limits(table: &TableReader<'_>) -> BTreeMap<Resource, u64> {
    let limit = |resource: Resource| match resource {
        Resource::BufferedBytes => {
            table.value(resource.key(), |value| value::size(value).filter(|size| *size >= MIN_BUFFERED_BYTES))
        }
        _ => table.value(resource.key(), value::count).map(u64::from),
    };
    Resource::ALL.into_iter().filter_map(|resource| Some((resource, limit(resource)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_documents_the_default_quotas() {
        for (resource, key) in Resource::ALL.into_iter().zip(LIMITS) {
            let default = config::Value::from(key.default.unwrap().trim_matches('"'));
            assert_eq!((key.name, value::size(&default)), (resource.key(), Some(resource.default_limit())));
        }
    }
}
