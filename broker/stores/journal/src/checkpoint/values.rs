//! Encoding and decoding of checkpoint table values.

use corriere_broker_store::codec::fields::{DecodeError, FieldReader, put_u32, put_u64};
use corriere_broker_store::internal::LifetimeStatsInternals;
use corriere_broker_store::{
    DeliveryState, EnqueueReason, LifetimeStats, RemoveReason, StoreTransaction, StoredId,
    SubscriptionName,
};
use corriere_core::id::Xid;
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::message::Priority;
use corriere_core::{ConnectionId, Destination, DestinationKind, Timestamp};

use super::CheckpointPosition;
use super::rows::Digests;
use crate::format::change::LargeFile;
use crate::format::lsn::Lsn;
use crate::format::record::{put_state, read_state};
use crate::index::{Counters, Operation, Owner, Page, QueueState, Reference};

pub(super) fn encode_position(
    digests: &Digests,
    position: CheckpointPosition,
    counters: Counters,
) -> Vec<u8> {
    let CheckpointPosition {
        epoch,
        tail,
        durable,
        segment_bytes,
    } = position;
    let Counters {
        last_id,
        transaction,
        prepared,
        queues,
    } = counters;
    let numbers = [
        epoch,
        tail.0,
        durable.0,
        segment_bytes,
        last_id.0,
        transaction,
        prepared,
        queues,
    ];
    let digests = digests.iter().copied().flat_map(u32::to_le_bytes);
    digests
        .chain(numbers.into_iter().flat_map(u64::to_le_bytes))
        .collect()
}

/// Returns the digests at the start of a position row, which need not be valid.
pub(super) fn digests(bytes: &[u8]) -> Digests {
    let mut fields = FieldReader::new(bytes);
    std::array::from_fn(|_| fields.u32().unwrap_or_default())
}

pub(super) fn position(
    bytes: &[u8],
) -> Result<(Digests, CheckpointPosition, Counters), DecodeError> {
    decode_exact(bytes, |fields| {
        let mut digests = Digests::default();
        for digest in &mut digests {
            *digest = fields.u32()?;
        }
        let position = CheckpointPosition {
            epoch: fields.u64()?,
            tail: Lsn(fields.u64()?),
            durable: Lsn(fields.u64()?),
            segment_bytes: fields.u64()?,
        };
        let counters = Counters {
            last_id: StoredId(fields.u64()?),
            transaction: fields.u64()?,
            prepared: fields.u64()?,
            queues: fields.u64()?,
        };
        Ok((digests, position, counters))
    })
}

fn put_reference(out: &mut Vec<u8>, stored: StoredId, reference: &Reference) {
    put_u64(out, reference.lsn.0);
    put_u32(out, reference.length);
    put_u32(out, reference.queue);
    put_u64(out, reference.sequence);
    out.push(reference.group.is_some().into());
    out.extend(reference.group.into_iter().flat_map(u32::to_le_bytes));
    put_u64(out, reference.size);
    out.push(reference.priority.level());
    put_optional_u64(out, reference.expiration.map(|timestamp| timestamp.0));
    put_state(out, &reference.state);
    match reference.large {
        None => out.push(0),
        Some(large) if large.id == stored => {
            out.push(1);
            put_u64(out, large.length);
        }
        Some(large) => {
            out.push(2);
            put_u64(out, large.length);
            put_u64(out, large.id.0);
        }
    }
}

/// Encodes a message reference and pads its delivery state to the maximum size, so that later state
/// updates never enlarge the checkpoint row.
pub(super) fn put_padded_reference(out: &mut Vec<u8>, stored: StoredId, reference: &Reference) {
    put_reference(out, stored, reference);
    (0..padding_words(&reference.state)).for_each(|_| put_u64(out, 0));
}

pub(super) fn padded_reference(stored: StoredId, bytes: &[u8]) -> Result<Reference, DecodeError> {
    decode_exact(bytes, |fields| {
        let reference = read_reference(stored, fields)?;
        for _ in 0..padding_words(&reference.state) {
            fields.u64()?;
        }
        Ok(reference)
    })
}

/// Returns the number of `u64` words needed to pad `state` to its maximum encoded size.
fn padding_words(state: &DeliveryState) -> usize {
    match state.not_before {
        None => 2,
        Some(_) if state.since == Timestamp(0) => 1,
        Some(_) => 0,
    }
}

fn read_reference(
    stored: StoredId,
    fields: &mut FieldReader<'_>,
) -> Result<Reference, DecodeError> {
    Ok(Reference {
        lsn: Lsn(fields.u64()?),
        length: fields.u32()?,
        queue: fields.u32()?,
        sequence: fields.u64()?,
        group: fields.option(FieldReader::u32)?,
        size: fields.u64()?,
        priority: Priority::new(fields.u8()?).map_err(|_| "priority is greater than 9")?,
        expiration: fields.option(FieldReader::u64)?.map(Timestamp),
        state: read_state(fields)?,
        large: match fields.u8()? {
            0 => None,
            1 => Some(LargeFile {
                id: stored,
                length: fields.u64()?,
            }),
            2 => Some(LargeFile {
                length: fields.u64()?,
                id: StoredId(fields.u64()?),
            }),
            _ => return Err("unknown large file tag"),
        },
    })
}

pub(super) fn encode_page(page: &Page) -> Vec<u8> {
    let mut out = Vec::new();
    put_u64(&mut out, page.lsn.0);
    put_u32(&mut out, page.length);
    out.extend(
        [page.span, page.min_id.0, page.max_id.0]
            .into_iter()
            .flat_map(u64::to_le_bytes),
    );
    put_optional_u64(&mut out, page.earliest_expiration.map(|time| time.0));
    out.extend(page.slots.into_iter().flat_map(u64::to_le_bytes));
    out.extend(page.counts.into_iter().flat_map(u32::to_le_bytes));
    out.extend(
        page.segments
            .iter()
            .flat_map(|(base, bytes)| [base.0, *bytes])
            .flat_map(u64::to_le_bytes),
    );
    out
}

pub(super) fn page(bytes: &[u8]) -> Result<Page, DecodeError> {
    let mut fields = FieldReader::new(bytes);
    let mut page = Page {
        lsn: Lsn(fields.u64()?),
        length: fields.u32()?,
        span: fields.u64()?,
        min_id: StoredId(fields.u64()?),
        max_id: StoredId(fields.u64()?),
        earliest_expiration: fields.option(FieldReader::u64)?.map(Timestamp),
        ..Page::default()
    };
    page.slots
        .iter_mut()
        .try_for_each(|word| fields.u64().map(|it| *word = it))?;
    page.counts
        .iter_mut()
        .try_for_each(|count| fields.u32().map(|it| *count = it))?;
    while !fields.rest().is_empty() {
        page.segments.push((Lsn(fields.u64()?), fields.u64()?));
    }
    Ok(page)
}

/// Encodes a queue or durable subscription.
pub(super) fn put_owner(out: &mut Vec<u8>, owner: &Owner, state: &QueueState) {
    put_u64(out, state.totals.enqueued);
    put_u64(out, state.totals.acknowledged);
    put_u64(out, state.totals.dead_lettered);
    put_u64(out, state.last_sequence);
    match owner {
        Owner::Queue(destination) => put_bytes(out, destination.to_string().as_bytes()),
        Owner::Subscription {
            name,
            topic,
            no_local,
            selector,
            shared,
        } => {
            put_bytes(out, topic.to_string().as_bytes());
            out.push((*no_local).into());
            put_bytes(out, name.client_id.as_bytes());
            put_bytes(out, name.name.as_bytes());
            out.extend([u8::from(*shared), selector.is_some().into()]);
            if let Some(selector) = selector {
                put_bytes(out, selector.as_bytes());
            }
            put_optional_u64(out, state.offline_since.map(|since| since.0));
            out.push(state.is_rescued.into());
        }
    }
}

pub(super) fn queue(bytes: &[u8]) -> Result<(Owner, QueueState), DecodeError> {
    decode_exact(bytes, |fields| {
        let stats = read_stats(fields)?;
        let destination = Destination::parse(fields.text()?, DestinationKind::Queue);
        Ok((
            Owner::Queue(destination.map_err(|_| "invalid queue name")?),
            stats,
        ))
    })
}

pub(super) fn subscription(bytes: &[u8]) -> Result<(Owner, QueueState), DecodeError> {
    decode_exact(bytes, |fields| {
        let stats = read_stats(fields)?;
        let topic = Destination::parse(fields.text()?, DestinationKind::Topic);
        let topic = topic.map_err(|_| "invalid topic name")?;
        let no_local = fields.bool()?;
        let name = SubscriptionName {
            client_id: fields.shared_text()?,
            name: fields.shared_text()?,
        };
        let (shared, selector) = (fields.bool()?, fields.option(FieldReader::shared_text)?);
        let offline_since = fields.option(FieldReader::u64)?.map(Timestamp);
        Ok((
            Owner::Subscription {
                name,
                topic,
                no_local,
                selector,
                shared,
            },
            QueueState {
                offline_since,
                is_rescued: fields.bool()?,
                ..stats
            },
        ))
    })
}

fn read_stats(fields: &mut FieldReader<'_>) -> Result<QueueState, DecodeError> {
    let totals = LifetimeStats::new(fields.u64()?, fields.u64()?, fields.u64()?);
    Ok(QueueState {
        totals,
        last_sequence: fields.u64()?,
        ..QueueState::default()
    })
}

pub(super) fn put_transaction(out: &mut Vec<u8>, id: &StoreTransaction, prepared: Option<u64>) {
    put_optional_u64(out, prepared);
    match id {
        StoreTransaction::Local(connection, number) => {
            out.push(1);
            put_bytes(out, connection.as_str().as_bytes());
            put_u64(out, *number);
        }
        StoreTransaction::Xa(xid) => {
            out.push(2);
            out.extend_from_slice(&xid.format.to_le_bytes());
            put_bytes(out, &xid.global);
            put_bytes(out, &xid.branch);
        }
    }
}

pub(super) fn transaction(bytes: &[u8]) -> Result<(StoreTransaction, Option<u64>), DecodeError> {
    decode_exact(bytes, |fields| {
        let prepared = fields.option(FieldReader::u64)?;
        let id = match fields.u8()? {
            1 => StoreTransaction::Local(ConnectionId::from_peer(fields.text()?), fields.u64()?),
            2 => StoreTransaction::Xa(Xid {
                format: i32::from_le_bytes(fields.array()?),
                global: fields.bytes()?.to_vec().into(),
                branch: fields.bytes()?.to_vec().into(),
            }),
            _ => return Err("unknown transaction kind"),
        };
        Ok((id, prepared))
    })
}

pub(super) fn put_operation(out: &mut Vec<u8>, operation: &Operation) {
    match operation {
        Operation::Send {
            stored,
            reference,
            enqueue_reason,
            producer,
        } => {
            out.push(1);
            put_u64(out, stored.0);
            put_reference(out, *stored, reference);
            out.push(match enqueue_reason {
                EnqueueReason::Sent => 0,
                EnqueueReason::MovedIn | EnqueueReason::Copied => 1,
            });
            out.push(producer.is_some().into());
            if let Some((name, sequence)) = producer {
                put_bytes(out, name.as_bytes());
                put_u64(out, *sequence);
            }
        }
        Operation::Remove { stored, reason } => {
            out.push(2);
            put_u64(out, stored.0);
            out.push(match reason {
                RemoveReason::Acknowledged => 0,
                RemoveReason::DeadLettered => 1,
                RemoveReason::Expired => 2,
                RemoveReason::Discarded => 3,
                RemoveReason::Purged => 4,
                RemoveReason::MovedOut => 5,
            });
        }
    }
}

pub(super) fn operation(bytes: &[u8]) -> Result<Operation, DecodeError> {
    decode_exact(bytes, |fields| match fields.u8()? {
        1 => {
            let stored = StoredId(fields.u64()?);
            Ok(Operation::Send {
                stored,
                reference: read_reference(stored, fields)?,
                enqueue_reason: match fields.u8()? {
                    0 => EnqueueReason::Sent,
                    1 => EnqueueReason::MovedIn,
                    _ => return Err("unknown enqueue reason"),
                },
                producer: fields.option(|fields| Ok((fields.shared_text()?, fields.u64()?)))?,
            })
        }
        2 => Ok(Operation::Remove {
            stored: StoredId(fields.u64()?),
            reason: match fields.u8()? {
                0 => RemoveReason::Acknowledged,
                1 => RemoveReason::DeadLettered,
                2 => RemoveReason::Expired,
                3 => RemoveReason::Discarded,
                4 => RemoveReason::Purged,
                5 => RemoveReason::MovedOut,
                _ => return Err("unknown remove reason"),
            },
        }),
        _ => Err("unknown operation kind"),
    })
}

fn decode_exact<T>(
    bytes: &[u8],
    read: impl FnOnce(&mut FieldReader<'_>) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut fields = FieldReader::new(bytes);
    let value = read(&mut fields)?;
    fields.finish()?;
    Ok(value)
}

fn put_optional_u64(out: &mut Vec<u8>, number: Option<u64>) {
    out.push(number.is_some().into());
    if let Some(number) = number {
        put_u64(out, number);
    }
}

/// Appends a length-prefixed name. Names come from journal records, so their length always fits in
/// a `u32`.
fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_u32(out, u32::try_from(bytes.len()).unwrap_or(u32::MAX));
    out.extend_from_slice(bytes);
}
