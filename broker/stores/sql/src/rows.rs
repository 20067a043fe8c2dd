//! Conversions between the store's state and table rows.

use std::ops::Range;

use bytes::Bytes;
use corriere_broker_store::internal::LifetimeStatsInternals;
use corriere_broker_store::{
    Attempt, AttemptSlot, DeliveryState, DispatchMark, Fact, LifetimeStats, Recipient,
    RecoveredMessage, RemoveReason, StoredId, SubscriptionName,
};
use corriere_core::id::Xid;
use corriere_core::message::Priority;
use corriere_core::{Destination, Timestamp};
use serde::{Deserialize, Serialize};

use super::tables::Row;

/// The size of the parts into which a large message is split, so that no statement exceeds MySQL's
/// `max_allowed_packet`.
pub(super) const PART_BYTES: usize = 1 << 20;
/// A bit in a fact's `key_bytes`, which makes a program for schema version 2 refuse the database.
///
/// Unlike a version in `corriere_schema`, the bit also stops a standby that was already waiting,
/// and it covers a row that is still in the local journal.
const SINCE_VERSION_3: u64 = 1 << 30;
/// The number of row keys reserved for each message body in `corriere_bodies`. A large body is
/// split across several rows.
const KEYS_PER_BODY: u64 = 4_096;

/// A message in one queue or durable subscription. If the message was sent in a transaction, its
/// sequence number is 0 until the transaction commits.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) queue: u64,
    /// The id of the message's first copy. It identifies the rows in `corriere_bodies` that all
    /// copies share.
    pub(super) body: u64,
    pub(super) parts: u64,
    pub(super) message: RecoveredMessage,
}

impl Entry {
    pub(super) fn id(&self) -> u64 {
        self.message.stored.0
    }

    pub(super) fn body_keys(&self) -> Range<u64> {
        self.body * KEYS_PER_BODY..self.body * KEYS_PER_BODY + self.parts
    }

    pub(super) fn to_row(&self) -> Row {
        let RecoveredMessage {
            sequence,
            group,
            priority,
            expiration,
            size,
            state,
            ..
        } = self.message;
        let (priority, failures) = (priority.level().into(), state.failed_deliveries.into());
        let flags = u64::from(state.flags());

        // The database compares expiration times, so they must not become negative.
        let expiration = expiration.map(|time| time.0.min(i64::MAX.cast_unsigned()));
        Row::new(
            &[
                self.queue,
                sequence,
                self.body,
                self.parts,
                size,
                priority,
                failures,
                flags,
                state.since.0,
            ],
            &[
                state.not_before.map(|time| time.0),
                expiration,
                group.map(u64::from),
            ],
            Bytes::new(),
        )
    }

    pub(super) fn from_row(id: u64, row: &Row) -> Self {
        let [
            queue,
            sequence,
            body,
            parts,
            size,
            level,
            failures,
            flags,
            since,
        ] = row.required();
        let [not_before, expiration, group] = row.nullable();
        let message = RecoveredMessage {
            stored: StoredId(id),
            sequence,
            group: group.map(|group| group as u32),
            priority: priority(level),
            expiration: expiration.map(Timestamp),
            size,
            state: DeliveryState {
                failed_deliveries: failures as u32,
                not_before: not_before.map(Timestamp),
                since: Timestamp(since),
                ..DeliveryState::from_flags(flags as u8).unwrap_or_default()
            },
        };
        Self {
            queue,
            body,
            parts,
            message,
        }
    }
}

/// Converts the value of the `priority` column, which a `CHECK` constraint keeps in range.
pub(super) fn priority(level: u64) -> Priority {
    Priority::new(level as u8).unwrap_or_default()
}

/// A queue or durable subscription.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Queue {
    /// The queue itself, or the topic of a subscription.
    #[serde(with = "destination")]
    pub(super) destination: Destination,
    pub(super) subscription: Option<Subscription>,
    #[serde(skip)]
    pub(super) state: QueueState,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Subscription {
    pub(super) client_id: String,
    pub(super) name: String,
    pub(super) no_local: bool,
    pub(super) selector: Option<String>,
    pub(super) shared: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueState {
    pub(super) last_sequence: u64,
    pub(super) totals: LifetimeStats,
    pub(super) offline_since: Option<Timestamp>,
}

impl Subscription {
    pub(super) fn name(&self) -> SubscriptionName {
        SubscriptionName {
            client_id: self.client_id.as_str().into(),
            name: self.name.as_str().into(),
        }
    }
}

impl Queue {
    pub(super) fn recipient(&self) -> Recipient {
        match &self.subscription {
            Some(subscription) => Recipient::Subscription(subscription.name()),
            None => Recipient::Queue(self.destination.clone()),
        }
    }

    pub(super) fn to_row(&self) -> Row {
        let QueueState {
            last_sequence,
            totals,
            offline_since,
        } = self.state;
        let counters = [
            last_sequence,
            totals.enqueued,
            totals.acknowledged,
            totals.dead_lettered,
        ];
        Row::new(&counters, &[offline_since.map(|time| time.0)], json(self))
    }

    pub(super) fn from_row(row: &Row) -> serde_json::Result<Self> {
        let ([last_sequence, enqueued, acknowledged, dead_lettered], [since]) =
            (row.required(), row.nullable());
        let totals = LifetimeStats::new(enqueued, acknowledged, dead_lettered);
        let state = QueueState {
            last_sequence,
            totals,
            offline_since: since.map(Timestamp),
        };
        Ok(Self {
            state,
            ..serde_json::from_slice(&row.data)?
        })
    }
}

/// An operation that takes effect when its transaction commits.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Staged {
    /// Makes a message visible to consumers. `is_sent` is `true` if a producer sent the message,
    /// and `false` if the message was moved or copied.
    Enqueue {
        id: u64,
        is_sent: bool,
        message_id: Option<(String, u64)>,
    },
    Remove {
        id: u64,
        outcome: Outcome,
    },
}

impl Staged {
    pub(super) fn id(&self) -> u64 {
        let (Self::Enqueue { id, .. } | Self::Remove { id, .. }) = self;
        *id
    }
}

/// The reason for removing a message, which determines the queue statistic to increment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Acknowledged,
    DeadLettered,
    Other,
}

impl From<RemoveReason> for Outcome {
    fn from(reason: RemoveReason) -> Self {
        match reason {
            RemoveReason::Acknowledged => Self::Acknowledged,
            RemoveReason::DeadLettered => Self::DeadLettered,
            _ => Self::Other,
        }
    }
}

/// The contents of one row of a prepared XA transaction: its xid and a chunk of its operations.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PreparedPart {
    xid: (i32, Bytes, Bytes),
    operations: Vec<Staged>,
}

impl PreparedPart {
    pub(super) fn row(xid: &Xid, operations: &[Staged]) -> Row {
        let xid = (xid.format, xid.global.clone(), xid.branch.clone());
        Row::new(
            &[],
            &[],
            json(&Self {
                xid,
                operations: operations.to_vec(),
            }),
        )
    }

    pub(super) fn parse(row: &Row) -> serde_json::Result<(Xid, Vec<Staged>)> {
        let Self {
            xid: (format, global, branch),
            operations,
        } = serde_json::from_slice(&row.data)?;
        Ok((
            Xid {
                format,
                global,
                branch,
            },
            operations,
        ))
    }
}

pub(super) fn fact_row(fact: &Fact) -> Row {
    let data = [fact.key.as_bytes(), &fact.value[..]].concat();
    let flags = if fact.is_subscription_change() {
        SINCE_VERSION_3
    } else {
        0
    };
    Row::new(
        &[fact.key.len() as u64 | flags],
        &[fact.message.map(|stored| stored.0)],
        data.into(),
    )
}

/// The inverse of [`fact_row`]. Returns `None` if the row is invalid.
pub(super) fn parse_fact(row: &Row) -> Option<Fact> {
    let ([key_bytes], [message]) = (row.required(), row.nullable());
    let key_bytes = key_bytes & !SINCE_VERSION_3;
    let key = str::from_utf8(row.data.get(..key_bytes as usize)?).ok()?;
    Some(Fact {
        key: key.into(),
        value: row.data.slice(key.len()..),
        message: message.map(StoredId),
    })
}

/// Returns the key and the row that record a consumer's delivery attempt. If `attempt` is `None`,
/// the row is all zeros, which clears the slot.
pub(super) fn attempt_row(slot: AttemptSlot, attempt: Option<Attempt>) -> (u64, Row) {
    let values = attempt.map_or([0; 4], |attempt| {
        [attempt.stored.0, attempt.delivery.into(), 1, 0]
    });
    (2 * u64::from(slot.0), Row::new(&values, &[], Bytes::new()))
}

/// Encodes a set of dispatched messages as a row of `Table::Deliveries`. Returns the row's key,
/// which is derived from `slot`, and the row.
pub(super) fn dispatch_row(slot: u32, mark: DispatchMark) -> (u64, Row) {
    let values = [mark.first.0, 0, mark.bits as u64, (mark.bits >> 64) as u64];
    (
        2 * u64::from(slot) + 1,
        Row::new(&values, &[], Bytes::new()),
    )
}

/// Decodes the delivery attempts in a row of the `Deliveries` table. The delivery count is 0 if the
/// row records only that the messages were dispatched.
pub(super) fn deliveries(row: &Row) -> impl Iterator<Item = Attempt> + use<> {
    let [first, delivery, low, high] = row.required();
    let mark = DispatchMark {
        first: StoredId(first),
        bits: u128::from(high) << 64 | u128::from(low),
    };
    mark.ids().map(move |stored| Attempt {
        stored,
        delivery: delivery as u32,
    })
}

fn json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value)
        .expect("rows contain no maps, so serialization cannot fail")
        .into()
}

mod destination {
    use corriere_core::Destination;
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(super) fn serialize<S: Serializer>(
        value: &Destination,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Destination, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(de::Error::custom)
    }
}
