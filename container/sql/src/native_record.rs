//! The column `native_record` of the tables of retries and of dead letters.

use corriere_core::{Message, NativeRecord, Timestamp};
use serde::{Deserialize, Serialize};

/// Returns the native record of `message` as JSON, which is `null` if the message has no such
/// record.
pub(crate) fn encode(message: &Message) -> serde_json::Result<Vec<u8>> {
    serde_json::to_vec(&message.native_record().map(StoredNativeRecord::of))
}

/// Gives `message` the native record that is stored in `column`, if the column has one.
pub(crate) fn restore(message: &mut Message, column: &[u8]) {
    if let Ok(record) = serde_json::from_slice::<StoredNativeRecord>(column) {
        message.set_native_record(record.restore());
    }
}

/// The stored form of a [`NativeRecord`].
#[derive(Serialize, Deserialize)]
struct StoredNativeRecord {
    topic: String,
    partition: Option<i32>,
    position: u64,
    timestamp: Option<u64>,
    key: Option<Vec<u8>>,
    headers: Vec<(String, Option<Vec<u8>>)>,
}

impl StoredNativeRecord {
    fn of(record: &NativeRecord) -> Self {
        Self {
            topic: record.topic().to_owned(),
            partition: record.partition(),
            position: record.sequence().unwrap_or_default(),
            timestamp: record.timestamp().map(|time| time.0),
            key: record.key().map(<[u8]>::to_vec),
            headers: record
                .headers()
                .map(|(name, value)| (name.to_owned(), value.map(<[u8]>::to_vec)))
                .collect(),
        }
    }

    fn restore(self) -> NativeRecord {
        let Self {
            topic,
            partition,
            position,
            timestamp,
            key,
            headers,
        } = self;
        let mut record = NativeRecord::new(
            topic.into(),
            partition,
            position,
            timestamp.map(Timestamp),
            key.as_deref(),
        );
        for (name, value) in &headers {
            record.push_header(name, value.as_deref());
        }
        record
    }
}
