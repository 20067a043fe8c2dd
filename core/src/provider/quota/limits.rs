//! The resources that have a quota, and their limits.

use std::collections::BTreeMap;

/// The divisor that determines the *reserve* of a user's memory budget.
///
/// The reserve is the budget's limit divided by this number. Even if the budget is used up, this
/// much memory is available for buffers. The same amount is available for the objects that a user
/// needs to connect and consume. See [`Resource::BufferedBytes`].
pub const RESERVE_DIVISOR: u64 = 16;

/// A kind of broker resource that a client can use up, and that therefore has a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Open connections.
    Connections,
    /// Sessions, producers and open transactions together.
    Sessions,
    /// Consumers and queue browsers.
    Consumers,
    /// Durable subscriptions.
    DurableSubscriptions,
    /// The queues and topics that the client has created by using them.
    Destinations,
    /// Temporary queues and topics.
    TemporaryDestinations,
    /// Scheduled messages.
    Schedules,
    /// The user's memory budget: the bytes that acceptors buffer for the user, and the size of
    /// everything that the other resources count.
    BufferedBytes,
}

impl Resource {
    /// All resources, in declaration order.
    pub const ALL: [Self; 8] = [
        Self::Connections,
        Self::Sessions,
        Self::Consumers,
        Self::DurableSubscriptions,
        Self::Destinations,
        Self::TemporaryDestinations,
        Self::Schedules,
        Self::BufferedBytes,
    ];

    /// Returns the resource's key in `[broker.quotas]`.
    #[must_use]
    pub const fn key(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Sessions => "sessions",
            Self::Consumers => "consumers",
            Self::DurableSubscriptions => "durable_subscriptions",
            Self::Destinations => "destinations",
            Self::TemporaryDestinations => "temporary_destinations",
            Self::Schedules => "schedules",
            Self::BufferedBytes => "buffered_bytes",
        }
    }

    /// Returns the limit that applies unless another is configured.
    #[must_use]
    pub const fn default_limit(self) -> u64 {
        match self {
            Self::Connections | Self::DurableSubscriptions | Self::TemporaryDestinations => 20_000,
            Self::Sessions => 200_000,
            Self::Consumers => 50_000,
            Self::Destinations => 100_000,
            Self::Schedules => 5_000_000,
            Self::BufferedBytes => 256 * 1024 * 1024,
        }
    }

    /// Returns the number of bytes that each counted unit takes from the user's memory budget.
    ///
    /// An object with a large name or selector counts as several units.
    pub(super) const fn unit_bytes(self) -> u64 {
        match self {
            // The task and the protocol state of an idle connection.
            Self::Connections => 14 * 1024,
            // This resource counts sessions, producers and transactions, of which a transaction is
            // the largest. The maps that hold these objects are about half empty.
            Self::Sessions => 1024,
            // A queue or a consumer, the first node of each of its maps, and its name.
            Self::Consumers
            | Self::DurableSubscriptions
            | Self::Destinations
            | Self::TemporaryDestinations => 4 * 1024,
            // Only the index entry is counted. The message counts towards the broker's memory
            // limit, or is on disk.
            Self::Schedules => 32,
            Self::BufferedBytes => 0,
        }
    }

    pub(super) const fn outlives_connection(self) -> bool {
        matches!(
            self,
            Self::DurableSubscriptions | Self::Destinations | Self::Schedules
        )
    }

    pub(super) fn plural_noun(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Sessions => "sessions, producers and transactions",
            Self::Consumers => "consumers",
            Self::DurableSubscriptions => "durable subscriptions",
            Self::Destinations => "created destinations",
            Self::TemporaryDestinations => "temporary destinations",
            Self::Schedules => "scheduled messages",
            Self::BufferedBytes => "bytes of memory",
        }
    }
}

/// The configured limits: `[broker.quotas]`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quotas {
    /// The limits for each user. A missing resource has its [`Resource::default_limit`].
    pub limits: BTreeMap<Resource, u64>,
    /// The limits that replace `limits` for the members of a group. If several of a user's groups
    /// limit a resource, the highest limit applies.
    pub groups: BTreeMap<String, BTreeMap<Resource, u64>>,
}

/// The limit of each resource in [`Resource::ALL`], and the group that has set it.
pub(super) type Limits = [(u64, Option<Box<str>>); Resource::ALL.len()];

impl Quotas {
    pub(super) fn resolve(&self, is_member: impl Fn(&str) -> bool) -> Limits {
        let groups: Vec<_> = self
            .groups
            .iter()
            .filter(|(group, _)| is_member(group))
            .collect();
        Resource::ALL.map(|resource| {
            let overrides = groups
                .iter()
                .filter_map(|(group, limits)| Some((*limits.get(&resource)?, *group)));
            match overrides.max() {
                Some((limit, group)) => (limit, Some(group.as_str().into())),
                None => (
                    self.limits
                        .get(&resource)
                        .copied()
                        .unwrap_or(resource.default_limit()),
                    None,
                ),
            }
        })
    }
}
