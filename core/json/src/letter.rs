//! A dead letter as a file.

use serde::{Deserialize, Serialize};

use crate::MessageData;

/// A dead letter that the console offers for download, and that a test sends again.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeadLetterFile {
    /// The id of the listener that failed.
    pub listener: String,
    /// The error of the last attempt, for the reader of the file.
    #[serde(default)]
    pub cause: String,
    /// The message as the listener received it, with its original destination.
    pub message: MessageData,
}

/// Several dead letters that the console offers as one download.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeadLetterBundle {
    /// Whether the file has all selected letters.
    pub is_complete: bool,
    /// The letters, oldest first.
    pub letters: Vec<DeadLetterFile>,
}
