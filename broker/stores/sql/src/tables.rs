//! The database schema of the store.
//!
//! Apart from `corriere_store`, which holds the lease, all tables have the same shape: an integer
//! key, integer columns and an optional binary column. The code that buffers, journals and writes
//! rows is therefore shared.

use bytes::Bytes;
use corriere_database::Schema;

/// The tables of the store.
///
/// Version 3 adds only the row of a changed subscription. A program for version 2 can use the
/// tables until they have such a row, which it refuses.
pub const SCHEMA: Schema<'_> = Schema {
    component: "store",
    versions: &[&[], VERSION_2, &[]],
    routines: &[],
    oldest_compatible: 2,
};

const VERSION_2: &[&str] = &[
    "CREATE TABLE IF NOT EXISTS corriere_store (id BIGINT PRIMARY KEY, holder {blob}, \
     fencing_token BIGINT NOT NULL, lease_expires BIGINT NOT NULL, revision BIGINT NOT NULL, \
     journal_id BIGINT NOT NULL)",
    "INSERT INTO corriere_store SELECT 1, NULL, 0, 0, 0, 0 FROM (SELECT 1 AS id) seed \
     WHERE NOT EXISTS (SELECT 1 FROM corriere_store)",
    "CREATE TABLE IF NOT EXISTS corriere_messages (id BIGINT PRIMARY KEY, queue_id BIGINT NOT NULL, \
     seq BIGINT NOT NULL, body_id BIGINT NOT NULL, body_parts BIGINT NOT NULL, size_bytes BIGINT NOT NULL, \
     priority BIGINT NOT NULL CHECK (priority BETWEEN 0 AND 9), failures BIGINT NOT NULL, \
     flags BIGINT NOT NULL, delayed_at BIGINT NOT NULL, not_before BIGINT, expiration BIGINT, \
     group_key BIGINT)",
    "CREATE INDEX corriere_messages_seq ON corriere_messages (queue_id, seq)",
    "CREATE INDEX corriere_messages_body ON corriere_messages (body_id)",
    "CREATE TABLE IF NOT EXISTS corriere_bodies (id BIGINT PRIMARY KEY, body_id BIGINT NOT NULL, \
     data {blob} NOT NULL)",
    "CREATE TABLE IF NOT EXISTS corriere_queues (id BIGINT PRIMARY KEY, last_seq BIGINT NOT NULL, \
     enqueued BIGINT NOT NULL, acknowledged BIGINT NOT NULL, dead_lettered BIGINT NOT NULL, \
     offline_since BIGINT, data {blob} NOT NULL)",
    "CREATE TABLE IF NOT EXISTS corriere_producers (id BIGINT PRIMARY KEY, last_used BIGINT NOT NULL, \
     name_bytes BIGINT NOT NULL, data {blob} NOT NULL)",
    "CREATE TABLE IF NOT EXISTS corriere_prepared (id BIGINT PRIMARY KEY, data {blob} NOT NULL)",
    "CREATE TABLE IF NOT EXISTS corriere_deliveries (id BIGINT PRIMARY KEY, message_id BIGINT NOT NULL, \
     attempt BIGINT NOT NULL, low_bits BIGINT NOT NULL, high_bits BIGINT NOT NULL)",
    "CREATE TABLE IF NOT EXISTS corriere_counters (id BIGINT PRIMARY KEY, last_message_id BIGINT NOT NULL, \
     last_row_id BIGINT NOT NULL)",
    "CREATE TABLE IF NOT EXISTS corriere_pages (id BIGINT PRIMARY KEY, queue_id BIGINT NOT NULL, \
     first_seq BIGINT NOT NULL, priority BIGINT NOT NULL, paged BIGINT NOT NULL, listed BIGINT NOT NULL, \
     expiration BIGINT)",
    "CREATE TABLE IF NOT EXISTS corriere_records (id BIGINT PRIMARY KEY, key_bytes BIGINT NOT NULL, \
     message_id BIGINT, data {blob} NOT NULL)",
];

/// A database table of the SQL store. Do not reorder the variants: their discriminants are written
/// to the local journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Table {
    /// One row for each message in a queue or durable subscription.
    Messages,
    /// The encoded messages. A message is stored once and shared by all queues and subscriptions
    /// that hold it.
    Bodies,
    /// Queues and durable subscriptions.
    Queues,
    /// The name and the stored sequence numbers of each recently active producer.
    Producers,
    /// The operations of prepared XA transactions.
    Prepared,
    /// The dispatched messages and the delivery attempts in progress. Recovery uses them to detect
    /// redeliveries.
    Deliveries,
    /// A single row with the highest ids that have been used.
    Counters,
    /// The number of messages in each range of a queue.
    Pages,
    /// One row for each fact. Its data is the key followed by the value.
    Facts,
}

impl Table {
    /// All tables, in the order in which they are written. `Messages` precedes `Bodies`, because a
    /// body can be deleted only after the messages that refer to it.
    pub(super) const ALL: [Self; 9] = [
        Self::Messages,
        Self::Bodies,
        Self::Queues,
        Self::Producers,
        Self::Prepared,
        Self::Deliveries,
        Self::Counters,
        Self::Pages,
        Self::Facts,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Messages => "corriere_messages",
            Self::Bodies => "corriere_bodies",
            Self::Queues => "corriere_queues",
            Self::Producers => "corriere_producers",
            Self::Prepared => "corriere_prepared",
            Self::Deliveries => "corriere_deliveries",
            Self::Counters => "corriere_counters",
            Self::Pages => "corriere_pages",
            Self::Facts => "corriere_records",
        }
    }

    /// Returns the columns that follow `id`, in the order of [`Row::values`].
    pub(super) fn columns(self) -> &'static str {
        match self {
            Self::Messages => {
                "queue_id, seq, body_id, body_parts, size_bytes, priority, failures, flags, delayed_at, \
                 not_before, expiration, group_key"
            }
            Self::Bodies => "body_id, data",
            Self::Queues => "last_seq, enqueued, acknowledged, dead_lettered, offline_since, data",
            Self::Producers => "last_used, name_bytes, data",
            Self::Prepared => "data",
            Self::Deliveries => "message_id, attempt, low_bits, high_bits",
            Self::Counters => "last_message_id, last_row_id",
            Self::Pages => "queue_id, first_seq, priority, paged, listed, expiration",
            Self::Facts => "key_bytes, message_id, data",
        }
    }

    pub(super) fn has_data(self) -> bool {
        self.columns().ends_with("data")
    }
}

/// The contents of a row, without its key.
#[derive(Clone, Debug, Default)]
pub(super) struct Row {
    /// The integer columns. Each `u64` is stored bit for bit in a signed `BIGINT`, so values above
    /// `i64::MAX` appear negative in the database.
    pub(super) values: Vec<Option<u64>>,
    /// The value of the binary column. Empty if the table has no binary column.
    pub(super) data: Bytes,
}

impl Row {
    pub(super) fn new(required: &[u64], nullable: &[Option<u64>], data: Bytes) -> Self {
        Self {
            values: required
                .iter()
                .copied()
                .map(Some)
                .chain(nullable.iter().copied())
                .collect(),
            data,
        }
    }

    /// Returns the values of the first `N` integer columns, which must be `NOT NULL`.
    pub(super) fn required<const N: usize>(&self) -> [u64; N] {
        std::array::from_fn(|column| {
            self.values
                .get(column)
                .copied()
                .flatten()
                .unwrap_or_default()
        })
    }

    /// Returns the values of the last `N` integer columns, which are the nullable ones.
    pub(super) fn nullable<const N: usize>(&self) -> [Option<u64>; N] {
        self.values.last_chunk().copied().unwrap_or([None; N])
    }
}
