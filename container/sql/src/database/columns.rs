//! Converts values to and from the columns that all three databases have in common.

use std::time::Duration;

use sha2::{Digest, Sha256};
use sqlx::Row;
use sqlx::any::AnyRow;

const MAX_KEY_BYTES: usize = 255;

/// Returns `text` unchanged if it can be stored in a key column. Returns its SHA-256 hash if it is
/// too long or contains a NUL character. The SQL function `send_bounded` does the same.
pub(crate) fn bounded(text: String) -> String {
    if text.len() <= MAX_KEY_BYTES && !text.contains('\0') {
        return text;
    }
    format!("[{}]", hex::encode(Sha256::digest(text)))
}

/// Reads a key column, which is binary in MySQL and text in the other databases.
pub(crate) fn text(row: &AnyRow, index: usize) -> sqlx::Result<String> {
    row.try_get(index)
        .or_else(|_| Ok(String::from_utf8_lossy(&row.try_get::<Vec<u8>, _>(index)?).into_owned()))
}

/// Reads a column like [`text`], and returns `None` for `NULL`.
pub(crate) fn optional_text(row: &AnyRow, index: usize) -> Option<String> {
    text(row, index).ok()
}

/// Reads a binary column. In SQLite, it holds text after someone has edited it with a string
/// literal.
pub(crate) fn blob(row: &AnyRow, index: usize) -> sqlx::Result<Vec<u8>> {
    row.try_get::<Vec<u8>, _>(index)
        .or_else(|_| row.try_get::<String, _>(index).map(String::into_bytes))
}

/// Converts a duration to milliseconds, limited so that adding it to a timestamp cannot overflow.
pub(crate) fn millis(duration: Duration) -> i64 {
    duration.as_millis().min(1 << 60) as i64
}

/// Converts milliseconds to a duration, which is zero if they are negative.
pub(crate) fn duration(millis: i64) -> Duration {
    Duration::from_millis(millis.max(0).unsigned_abs())
}
