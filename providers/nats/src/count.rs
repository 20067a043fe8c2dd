//! Counts the messages of a queue without consuming them.

use std::collections::HashMap;
use std::sync::Arc;

use corriere_core::Destination;
use serde::Deserialize;
use serde_json::json;

use crate::connection::Connection;
use crate::consumers::Consumer;
use crate::error::Failure;
use crate::{names, streams};

#[derive(Deserialize)]
struct StreamInfo {
    state: StreamState,
}

#[derive(Deserialize)]
struct StreamState {
    /// The number of messages of each subject that was asked for.
    subjects: Option<HashMap<String, u64>>,
}

/// Returns the number of messages that a consumer of `queue` has yet to acknowledge. Creates
/// nothing.
pub(crate) async fn of(connection: &Arc<Connection>, queue: &Destination) -> Result<u64, Failure> {
    let subject = connection.endpoint.subjects.of(queue);
    let mut count = 0;
    for stream in streams::find(connection, &subject).await? {
        let operation = format!("STREAM.INFO.{stream}");
        let consumer = Consumer {
            connection: Arc::clone(connection),
            stream,
            name: names::queue(queue),
        };
        // A stream that is not a work queue also has the messages that have been consumed.
        count += if let Some(info) = consumer.info().await? {
            info.num_pending + info.num_ack_pending as u64
        } else {
            let info: StreamInfo = connection
                .call(&operation, Some(json!({ "subjects_filter": subject })))
                .await?;
            info.state
                .subjects
                .unwrap_or_default()
                .into_values()
                .sum::<u64>()
        };
    }
    Ok(count)
}
