//! How a [`SendStatement`](crate::SendStatement) describes a message to the database.

use serde::Serialize;

/// The JSON form of PostgreSQL's type `send_entry`, whose definition explains the fields. The other
/// databases read only the fields that an outbox needs.
#[derive(Debug, Default, Serialize)]
pub(super) struct Entry {
    pub(super) destination: String,
    pub(super) id: String,
    pub(super) start: usize,
    pub(super) headers_size: usize,
    pub(super) body_size: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) priority: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) group_key: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) replace_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) duplicate_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) delay_ms: Option<i64>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) outbox_group: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_held: bool,
}
