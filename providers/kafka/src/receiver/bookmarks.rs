//! Remembers which dead letters have been removed, for as long as their topic has them.
//!
//! A letter counts as removed once its reader's group has passed it, but Kafka forgets an unused
//! group after a week. The reader therefore appends its commit to the partition, as a *bookmark*.
//! That needs no further topic or permission, and it is always younger than the letters that it
//! describes.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::{Body, Destination, Message};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use tokio::time::{Instant, timeout_at};

use super::checkpoint::{Checkpoint, Commit};
use super::reader::Reader;
use crate::cluster::{Cluster, Lane, REQUEST_TIMEOUT};
use crate::record::{Decoder, Record};
use crate::{blocking, names};

const GROUP: &str = "corriereBookmarkGroup";
const COMMIT: &str = "corriereBookmark";
/// How long a search waits for the next record.
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn is_bookmark(message: &Message) -> bool {
    matches!(message.body(), Body::Empty) && message.properties().get(COMMIT).is_some()
}

/// Appends the bookmark for `checkpoint`, and marks it as settled in the checkpoint, so that the
/// group does not count it as a letter.
pub(super) async fn write(
    cluster: &Cluster,
    queue: &Destination,
    group: &str,
    partition: i32,
    checkpoint: &mut Checkpoint,
) -> KafkaResult<()> {
    let mut message = Message::new(Body::Empty);
    message
        .properties_mut_unchecked()
        .set_unchecked(GROUP, group.into());
    message
        .properties_mut_unchecked()
        .set_unchecked(COMMIT, checkpoint.to_metadata().into());

    // A compacted topic requires a key.
    let key = Some(format!("{COMMIT}.{group}").into_bytes());
    let mut record = Record {
        key,
        partition: Some(partition),
        ..Record::new(queue, &message)
    };
    let producer = cluster.producer(Lane::Ordinary).await?;
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    let report = producer.enqueue(&mut record, deadline).await?;
    let Ok(Ok(stored)) = timeout_at(deadline, report).await else {
        return Err(KafkaError::MessageProduction(Code::MessageTimedOut));
    };
    let offset = stored?;
    checkpoint.settle(offset..offset + 1);
    Ok(())
}

/// Reads each partition's offsets, and returns the group's last bookmark in it, or else its start.
pub(super) async fn find(
    cluster: &Cluster,
    queue: &Destination,
    group: &str,
    logs: Vec<(i32, Range<i64>)>,
) -> KafkaResult<Commit> {
    let mut properties = cluster.properties.clone();
    properties.set("group.id", group);
    let reader = Reader::create(
        properties,
        cluster.tokens.clone(),
        names::topic(queue).into(),
        Arc::default(),
    )
    .await?;
    let queue = queue.clone();
    let group = group.to_owned();
    blocking::run(move || {
        logs.into_iter()
            .map(|(id, log)| Ok((id, search(&reader, &queue, &group, id, log)?)))
            .collect()
    })
    .await
}

/// Searches the partitions for the group's bookmarks. This function blocks.
fn search(
    reader: &Reader,
    queue: &Destination,
    group: &str,
    partition: i32,
    log: Range<i64>,
) -> KafkaResult<Checkpoint> {
    let mut latest = Checkpoint {
        offset: log.start,
        ..Checkpoint::default()
    };
    if log.is_empty() {
        return Ok(latest);
    }

    let records = reader.split_queue(partition)?;
    let mut decoder = Decoder::new(queue);
    reader.start(&[(partition, log.start)])?;
    let mut next = log.start;
    while next < log.end {
        let incoming = match records.poll(FETCH_TIMEOUT) {
            Some(Ok(record)) => decoder.decode(&record),
            Some(Err(KafkaError::PartitionEOF(_))) => break,
            Some(Err(error)) => return Err(error),
            None => return Err(KafkaError::MessageConsumption(Code::OperationTimedOut)),
        };
        let message = &incoming.message;
        let offset = incoming.tag.offset;
        let text = |name| message.properties().get(name)?.as_str();
        // A dead letter has the headers that its sender chose. It must not be able to pass for a
        // bookmark and hide the other letters.
        if is_bookmark(message)
            && message.original_destination().is_none()
            && text(GROUP) == Some(group)
            && let Some(checkpoint) = text(COMMIT).and_then(Checkpoint::from_metadata)
            && checkpoint.offset <= offset
        {
            latest = checkpoint;
            latest.settle(offset..offset + 1);
        }
        next = offset + 1;
    }
    reader.stop(&[partition])?;
    Ok(latest)
}
