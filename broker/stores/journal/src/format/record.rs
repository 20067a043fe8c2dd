//! Encoding and decoding of journal records.

use std::sync::Arc;

use bytes::Bytes;
use corriere_broker_store::codec::fields::{
    DecodeError, FieldReader, TooLong, put_attributes, put_bytes, put_option, put_u32, put_u64,
};
use corriere_broker_store::codec::message::{
    Summary, put_destination, put_payload, put_text, put_timestamp, read_destination, read_message,
    read_timestamp,
};
use corriere_broker_store::producers::{qualify, send_id, sender};
use corriere_broker_store::{
    Addressee, DeliveryState, EnqueueReason, Fact, RemoveReason, StoreOperation, StoreTransaction,
    StoredId, group_key, readdress,
};
use corriere_core::id::Xid;
use corriere_core::internal::ConnectionIdInternals;
use corriere_core::{ConnectionId, Message, Timestamp};

use super::change::{AppendMeta, Change, LargeFile};
use super::lsn::Lsn;
use super::page::IndexPage;
use super::recipients::{
    RecipientList, WRONG_MESSAGE, put_recipients, put_subscription, read_subscription,
};

pub(crate) const HEADER_BYTES: usize = 12;

/// Buffer capacity to reserve when encoding a record that contains no message.
const TYPICAL_RECORD_BYTES: usize = 64;

const MAGIC: [u8; 2] = *b"r:";
const FLAGS_OFFSET: usize = 3;
const FLAG_RELOCATED: u8 = 1;
const CHECKSUM_OFFSET: usize = 8;

const APPEND: u8 = 1;
const REMOVE: u8 = 2;
const DELIVERY_STATE: u8 = 3;
const PREPARE: u8 = 4;
const COMMIT: u8 = 5;
const ROLLBACK: u8 = 6;
const CREATE_SUBSCRIPTION: u8 = 8;
const REMOVE_SUBSCRIPTION: u8 = 9;
const SUBSCRIPTION_OFFLINE: u8 = 10;
const REMOVE_QUEUE: u8 = 11;
const INDEX_PAGE: u8 = 12;
const PUT_FACT: u8 = 13;
const DELETE_FACT: u8 = 14;
/// Record kinds at or above this value are optional: a reader skips them if it does not recognize
/// them. Adding a record kind below this value requires a new store format.
const FIRST_OPTIONAL: u8 = 128;
const UNKNOWN_KIND: DecodeError = "unknown record kind";

/// A message payload that is stored in its own file because it is too large for a journal record.
#[derive(Debug)]
pub(crate) struct LargePayload {
    pub(crate) stored: StoredId,
    pub(crate) bytes: Vec<u8>,
}

/// Encodes an operation as a journal record. The caller must finalize the record with
/// [`bind_to_lsn`].
///
/// If the record would exceed `large_threshold` bytes, the message payload is left out of the
/// record and returned, so that the caller can write the payload to a separate file.
pub(crate) fn put_record(
    out: &mut Vec<u8>,
    operation: &StoreOperation,
    large_threshold: u64,
) -> Result<(Change, Option<LargePayload>), TooLong> {
    let start = out.len();
    // Reserve up front: incremental growth copies repeatedly and can triple memory use.
    out.reserve(match operation {
        StoreOperation::Append { message, .. } => message.size(),
        _ => TYPICAL_RECORD_BYTES,
    });
    out.extend([0; HEADER_BYTES]);
    let mut large = None;
    let (kind, change) = match operation {
        StoreOperation::Append {
            stored,
            recipients,
            reason,
            message,
            delivery_time,
            transaction,
        } => {
            let (appended, payload) = put_message(
                out,
                start,
                (*stored, Arc::clone(recipients), *reason),
                message,
                *delivery_time,
                transaction.as_ref(),
                large_threshold,
            )?;
            large = payload;
            (APPEND, Change::Append(appended))
        }
        StoreOperation::CreateSubscription {
            subscription,
            topic,
            no_local,
            selector,
            shared,
        } => {
            put_subscription(out, subscription)?;
            put_destination(out, topic)?;
            out.push((*no_local).into());
            put_attributes(
                out,
                &[
                    selector.as_deref().map(str::as_bytes),
                    shared.then_some(&[]),
                ],
            )?;
            let (subscription, topic) = (subscription.clone(), topic.clone());
            (
                CREATE_SUBSCRIPTION,
                Change::CreateSubscription {
                    subscription,
                    topic,
                    no_local: *no_local,
                    selector: selector.clone(),
                    shared: *shared,
                },
            )
        }
        StoreOperation::SubscriptionOffline {
            subscription,
            since,
        } => {
            put_subscription(out, subscription)?;
            put_option(out, *since, put_timestamp)?;
            (
                SUBSCRIPTION_OFFLINE,
                Change::SubscriptionOffline {
                    subscription: subscription.clone(),
                    since: *since,
                },
            )
        }
        StoreOperation::RemoveQueue(queue) => {
            put_destination(out, queue)?;
            (REMOVE_QUEUE, Change::RemoveQueue(queue.clone()))
        }
        StoreOperation::RemoveSubscription(subscription) => {
            put_subscription(out, subscription)?;
            (
                REMOVE_SUBSCRIPTION,
                Change::RemoveSubscription(subscription.clone()),
            )
        }
        StoreOperation::Remove {
            stored,
            reason,
            transaction,
        } => {
            put_u64(out, stored.0);
            out.push(match reason {
                RemoveReason::Acknowledged => 0,
                RemoveReason::DeadLettered => 1,
                RemoveReason::Expired => 2,
                RemoveReason::Discarded => 3,
                RemoveReason::Purged => 4,
                RemoveReason::MovedOut => 5,
            });
            put_transaction(out, transaction.as_ref())?;
            (
                REMOVE,
                Change::Remove {
                    stored: *stored,
                    reason: *reason,
                    transaction: transaction.clone(),
                },
            )
        }
        StoreOperation::DeliveryState { stored, state } => {
            put_u64(out, stored.0);
            put_state(out, state);
            (
                DELIVERY_STATE,
                Change::DeliveryState {
                    stored: *stored,
                    state: *state,
                },
            )
        }
        StoreOperation::PutFact(fact) => {
            put_text(out, &fact.key)?;
            put_fact_value(out, fact);
            (PUT_FACT, Change::PutFact(fact.clone()))
        }
        StoreOperation::DeleteFact(key) => {
            put_text(out, key)?;
            (DELETE_FACT, Change::DeleteFact(Arc::clone(key)))
        }
        StoreOperation::Prepare(xid) => {
            put_xid(out, xid)?;
            (PREPARE, Change::Prepare(xid.clone()))
        }
        StoreOperation::Commit(transaction) => {
            put_transaction(out, Some(transaction))?;
            (COMMIT, Change::Commit(transaction.clone()))
        }
        StoreOperation::Rollback(transaction) => {
            put_transaction(out, Some(transaction))?;
            (ROLLBACK, Change::Rollback(transaction.clone()))
        }
    };
    seal(&mut out[start..], kind)?;
    Ok((change, large))
}

/// Encodes an index page as a journal record and appends the record to `out`.
pub(crate) fn put_page(out: &mut Vec<u8>, page: &IndexPage) -> Result<(), TooLong> {
    let start = out.len();
    out.extend([0; HEADER_BYTES]);
    page.put(out);
    seal(&mut out[start..], INDEX_PAGE)
}

/// Copies a message record to `out` and marks the copy as relocated by compaction. `record` must
/// have been validated by [`record_at`].
pub(crate) fn put_relocated(out: &mut Vec<u8>, record: &[u8]) -> Result<(), TooLong> {
    let start = out.len();
    out.extend_from_slice(record);
    out[start + FLAGS_OFFSET] = FLAG_RELOCATED;
    seal(&mut out[start..], record[2])
}

/// Fills in a record's header.
fn seal(record: &mut [u8], kind: u8) -> Result<(), TooLong> {
    let length = u32::try_from(record.len()).map_err(|_| TooLong)?;
    record[..2].copy_from_slice(&MAGIC);
    record[2] = kind;
    record[4..8].copy_from_slice(&length.to_le_bytes());
    let checksum = checksum(record);
    record[CHECKSUM_OFFSET..HEADER_BYTES].copy_from_slice(&checksum.to_le_bytes());
    Ok(())
}

/// Mixes `lsn` into a record's checksum, so that the checksum matches only if the record is read at
/// that LSN.
pub(crate) fn bind_to_lsn(record: &mut [u8], lsn: Lsn) {
    let lsn_checksum = lsn_checksum(lsn).to_le_bytes();
    record
        .iter_mut()
        .skip(CHECKSUM_OFFSET)
        .zip(lsn_checksum)
        .for_each(|(byte, mask)| *byte ^= mask);
}

/// Validates and returns the record at the start of `bytes`. `lsn` must be the record's journal
/// position, because the checksum depends on the position.
pub(crate) fn record_at(bytes: &[u8], lsn: Lsn) -> Result<&[u8], DecodeError> {
    let header = bytes
        .first_chunk::<HEADER_BYTES>()
        .ok_or("truncated record header")?;
    if !is_header(header) {
        return Err("invalid record header");
    }
    let length = usize::try_from(read_u32(header, 4)).unwrap_or(usize::MAX);
    let record = bytes
        .get(..length)
        .ok_or("record length exceeds the remaining data")?;
    if length < HEADER_BYTES {
        return Err("record length is smaller than its header");
    }
    if checksum(record) ^ lsn_checksum(lsn) != read_u32(header, CHECKSUM_OFFSET) {
        return Err("record checksum mismatch");
    }
    Ok(record)
}

/// Returns the record at the start of `bytes` if flipping one bit makes it valid, and it is not a
/// message.
///
/// The loss of such a record would affect others. Without its selector, for example, a subscription
/// loses its backlog when the subscriber returns.
pub(crate) fn correct(bytes: &[u8], lsn: Lsn) -> Option<Vec<u8>> {
    /// The search takes quadratic time.
    const MAX_BYTES: usize = 16 << 10;
    let header = bytes.first_chunk::<HEADER_BYTES>()?;
    if (header[0] ^ MAGIC[0]).count_ones() + (header[1] ^ MAGIC[1]).count_ones() > 1 {
        return None;
    }
    let mut copy = bytes[..bytes.len().min(MAX_BYTES)].to_vec();
    let suspect_bytes = peek_unchecked(&copy).map_or(HEADER_BYTES, |(length, _)| length as usize);
    for bit in 0..8 * suspect_bytes {
        copy[bit / 8] ^= 1 << (bit % 8);
        if copy[2] != APPEND
            && let Ok(record) = record_at(&copy, lsn)
        {
            return Some(record.to_vec());
        }
        copy[bit / 8] ^= 1 << (bit % 8);
    }
    None
}

/// Reads the length and stored id of the record at the start of `bytes`. The checksum is not
/// verified, so both values may be corrupt.
pub(crate) fn peek_unchecked(bytes: &[u8]) -> Option<(u32, Option<StoredId>)> {
    let header = bytes.first_chunk::<HEADER_BYTES>()?;
    let length = read_u32(header, 4);
    let fields = bytes
        .get(HEADER_BYTES..length as usize)
        .filter(|_| is_header(header))?;
    let has_stored_id = matches!(header[2], APPEND | REMOVE | DELIVERY_STATE);
    let stored = fields.first_chunk().filter(|_| has_stored_id);
    Some((
        length,
        stored.map(|stored| StoredId(u64::from_le_bytes(*stored))),
    ))
}

/// Decodes a record into the change that it makes to the index. `record` must have been validated
/// by [`record_at`].
pub(crate) fn read_change(record: &[u8]) -> Result<Change, DecodeError> {
    let kind = record.get(2).copied().unwrap_or_default();
    let fields = &mut FieldReader::new(record.get(HEADER_BYTES..).unwrap_or_default());
    let change = match kind {
        // The remaining bytes are the message payload.
        APPEND => {
            let (appended, recipients, ..) = read_append(fields)?;
            let appended = AppendMeta {
                recipients: recipients.decode()?,
                ..appended
            };
            return Ok(if record[FLAGS_OFFSET] == FLAG_RELOCATED {
                Change::Relocate(appended)
            } else {
                Change::Append(appended)
            });
        }
        INDEX_PAGE => Change::Page(IndexPage::read(fields)?),
        REMOVE => Change::Remove {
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
            transaction: read_transaction(fields)?,
        },
        DELIVERY_STATE => Change::DeliveryState {
            stored: StoredId(fields.u64()?),
            state: read_state(fields)?,
        },
        PUT_FACT => {
            let key = fields.shared_text()?;
            return read_fact_value(key, fields.rest()).map(Change::PutFact);
        }
        DELETE_FACT => Change::DeleteFact(fields.shared_text()?),
        PREPARE => Change::Prepare(read_xid(fields)?),
        COMMIT => Change::Commit(read_transaction(fields)?.ok_or(NO_TRANSACTION)?),
        ROLLBACK => Change::Rollback(read_transaction(fields)?.ok_or(NO_TRANSACTION)?),
        CREATE_SUBSCRIPTION => {
            let (subscription, topic, no_local) = (
                read_subscription(fields)?,
                read_destination(fields)?,
                fields.bool()?,
            );
            let [selector, shared] = fields.attributes()?;
            let selector = selector
                .map(|it| str::from_utf8(it.rest()).map(Arc::from))
                .transpose();
            let selector = selector.map_err(|_| "selector is not valid UTF-8")?;
            Change::CreateSubscription {
                subscription,
                topic,
                no_local,
                selector,
                shared: shared.is_some(),
            }
        }
        SUBSCRIPTION_OFFLINE => Change::SubscriptionOffline {
            subscription: read_subscription(fields)?,
            since: fields.option(read_timestamp)?,
        },
        REMOVE_QUEUE => Change::RemoveQueue(read_destination(fields)?),
        FIRST_OPTIONAL.. => return Ok(Change::Unknown),
        REMOVE_SUBSCRIPTION => Change::RemoveSubscription(read_subscription(fields)?),
        _ => return Err(UNKNOWN_KIND),
    };
    fields.finish()?;
    Ok(change)
}

/// Returns the record kinds that [`read_change`] decodes. It asks the decoder, so that a new kind
/// cannot be forgotten.
pub(crate) fn known_kinds() -> Vec<u8> {
    let is_known = |kind: &u8| {
        !matches!(
            read_change(&[0, 0, *kind]),
            Err(UNKNOWN_KIND) | Ok(Change::Unknown)
        )
    };
    (0..=u8::MAX).filter(is_known).collect()
}

/// Encodes a fact without its key, for the journal and for the checkpoint. Nothing may follow it.
pub(crate) fn put_fact_value(out: &mut Vec<u8>, fact: &Fact) {
    out.push(fact.message.is_some().into());
    if let Some(stored) = fact.message {
        put_u64(out, stored.0);
    }
    out.extend_from_slice(&fact.value);
}

pub(crate) fn read_fact_value(key: Arc<str>, bytes: &[u8]) -> Result<Fact, DecodeError> {
    let mut fields = FieldReader::new(bytes);
    let message = fields.option(FieldReader::u64)?.map(StoredId);
    Ok(Fact {
        key,
        value: Bytes::copy_from_slice(fields.rest()),
        message,
    })
}

/// Encodes a delivery state into `out`. Used for both journal records and checkpoint rows.
pub(crate) fn put_state(out: &mut Vec<u8>, state: &DeliveryState) {
    put_u32(out, state.failed_deliveries);
    match state.not_before {
        None => out.push(0),
        Some(not_before) if state.since == Timestamp(0) => {
            out.push(1);
            put_u64(out, not_before.0);
        }
        Some(not_before) => {
            out.push(2);
            put_u64(out, not_before.0);
            put_u64(out, state.since.0);
        }
    }
    out.push(state.flags());
}

pub(crate) fn read_state(fields: &mut FieldReader<'_>) -> Result<DeliveryState, DecodeError> {
    let failed_deliveries = fields.u32()?;
    let (not_before, since) = match fields.u8()? {
        0 => (None, Timestamp(0)),
        1 => (Some(Timestamp(fields.u64()?)), Timestamp(0)),
        2 => (Some(Timestamp(fields.u64()?)), Timestamp(fields.u64()?)),
        _ => return Err("unknown delay tag in delivery state"),
    };
    let flags = DeliveryState::from_flags(fields.u8()?).ok_or("unknown delivery state flags")?;
    Ok(DeliveryState {
        failed_deliveries,
        not_before,
        since,
        ..flags
    })
}

/// A message record whose payload has not been decoded.
#[derive(Debug)]
pub(crate) struct StoredMessage {
    /// The record's metadata, without the recipients.
    appended: AppendMeta,
    recipients: Bytes,
    summary: Summary,
    payload: Payload,
}

#[derive(Debug)]
enum Payload {
    Inline(Bytes),
    Large { length: u64, checksum: u32 },
}

impl StoredMessage {
    /// Decodes a record validated by [`record_at`].
    pub(crate) fn read(record: &Bytes) -> Result<Self, DecodeError> {
        if record.get(2) != Some(&APPEND) {
            return Err("not a message record");
        }
        let fields = &mut FieldReader::new(record.get(HEADER_BYTES..).unwrap_or_default());
        let (appended, recipients, summary, large) = read_append(fields)?;
        let payload = large.map_or_else(
            || Payload::Inline(record.slice_ref(fields.rest())),
            |(length, checksum)| Payload::Large { length, checksum },
        );
        Ok(Self {
            appended,
            recipients: record.slice_ref(recipients.0),
            summary,
            payload,
        })
    }

    pub(crate) fn large(&self) -> Option<LargeFile> {
        self.appended.large
    }

    /// Returns whether the record has several recipients.
    pub(crate) fn is_shared(&self) -> bool {
        RecipientList(&self.recipients).count() > 1
    }

    pub(crate) fn meta(&self) -> Result<AppendMeta, DecodeError> {
        Ok(AppendMeta {
            recipients: RecipientList(&self.recipients).decode()?,
            ..self.appended.clone()
        })
    }

    /// Returns the copy of the record's `message` that has the id `stored`.
    pub(crate) fn copy(
        &self,
        message: &Arc<Message>,
        stored: StoredId,
    ) -> Result<Arc<Message>, DecodeError> {
        let index = stored
            .0
            .checked_sub(self.appended.stored.0)
            .ok_or(WRONG_MESSAGE)?;
        Ok(readdress(
            message,
            RecipientList(&self.recipients).header(index)?.as_ref(),
        ))
    }

    /// Decodes the message. If the payload is stored in a separate file, calls `read_large` to read
    /// that file. The callback receives the name and the expected length of the file.
    pub(crate) fn message<E: From<DecodeError>>(
        &self,
        read_large: impl FnOnce(StoredId, u64) -> Result<Vec<u8>, E>,
    ) -> Result<Message, E> {
        let payload = match self.payload {
            Payload::Inline(ref payload) => payload.clone(),
            Payload::Large { length, checksum } => {
                let payload = Bytes::from(read_large(self.appended.stored, length)?);
                if crc32c::crc32c(&payload) != checksum {
                    return Err("large message file checksum mismatch".into());
                }
                payload
            }
        };
        Ok(read_message(self.summary.clone(), &payload)?)
    }
}

const NO_TRANSACTION: DecodeError = "commit or rollback record has no transaction id";

/// Computes the CRC of a record, skipping the checksum field.
fn checksum(record: &[u8]) -> u32 {
    let (head, fields) = record.split_at(HEADER_BYTES.min(record.len()));
    crc32c::crc32c_append(
        crc32c::crc32c(&head[..CHECKSUM_OFFSET.min(head.len())]),
        fields,
    )
}

fn is_header(header: &[u8; HEADER_BYTES]) -> bool {
    header[..2] == MAGIC
        && matches!(header[2], APPEND..=DELETE_FACT | FIRST_OPTIONAL..)
        && header[FLAGS_OFFSET] <= FLAG_RELOCATED
}

fn lsn_checksum(lsn: Lsn) -> u32 {
    crc32c::crc32c(&lsn.0.to_le_bytes())
}

fn read_u32(header: &[u8; HEADER_BYTES], offset: usize) -> u32 {
    header[offset..]
        .first_chunk()
        .map_or(0, |bytes| u32::from_le_bytes(*bytes))
}

/// Encodes the fields of the message record that begins at offset `start` in `out`.
///
/// If the record would exceed `large_threshold` bytes, the message payload is left out of the
/// record and returned, so that the caller can write the payload to a separate file.
fn put_message(
    out: &mut Vec<u8>,
    start: usize,
    (stored, recipients, enqueue_reason): (StoredId, Arc<[Addressee]>, EnqueueReason),
    message: &Message,
    delivery_time: Option<Timestamp>,
    transaction: Option<&StoreTransaction>,
    large_threshold: u64,
) -> Result<(AppendMeta, Option<LargePayload>), TooLong> {
    put_u64(out, stored.0);
    out.push(match enqueue_reason {
        EnqueueReason::Sent => 0,
        EnqueueReason::MovedIn | EnqueueReason::Copied => 1,
    });
    put_recipients(out, &recipients)?;
    put_transaction(out, transaction)?;
    put_u64(out, message.size() as u64);
    let group = group_key(message);
    let (group_bytes, time_bytes) = (
        group.map(u32::to_le_bytes),
        delivery_time.map(|time| time.0.to_le_bytes()),
    );
    let user = Some(sender(message).as_bytes()).filter(|user| !user.is_empty());
    put_attributes(
        out,
        &[
            group_bytes.as_ref().map(|it| &it[..]),
            time_bytes.as_ref().map(|it| &it[..]),
            user,
        ],
    )?;
    let large_flag_offset = out.len();
    out.push(0);
    Summary::put(out, message.headers())?;
    let payload_offset = out.len();
    put_payload(out, message)?;
    let mut large = None;
    if (out.len() - start) as u64 > large_threshold {
        // Keep the large payload in the existing allocation, and copy out the bytes before it.
        let front = out[..payload_offset].to_vec();
        let mut payload = std::mem::replace(out, front);
        payload.drain(..payload_offset);
        let summary = out.split_off(large_flag_offset + 1);
        out[large_flag_offset] = 1;
        put_u64(out, payload.len() as u64);
        put_u32(out, crc32c::crc32c(&payload));
        out.extend(summary);
        large = Some(LargePayload {
            stored,
            bytes: payload,
        });
    }

    let headers = message.headers();
    let appended = AppendMeta {
        stored,
        recipients,
        enqueue_reason,
        priority: headers.priority,
        expiration: headers.expiration,
        delivery_time,
        group,
        size: message.size() as u64,
        producer: send_id(message).map(|id| (id.producer, id.sequence)),
        transaction: transaction.cloned(),
        large: large.as_ref().map(|payload| LargeFile {
            id: stored,
            length: payload.bytes.len() as u64,
        }),
    };
    Ok((appended, large))
}

type Large = (u64, u32);

/// Decodes the metadata of a message record, but not the payload. The recipients are returned
/// separately, and are left empty in the [`AppendMeta`].
fn read_append<'a>(
    fields: &mut FieldReader<'a>,
) -> Result<(AppendMeta, RecipientList<'a>, Summary, Option<Large>), DecodeError> {
    let stored = StoredId(fields.u64()?);
    let enqueue_reason = match fields.u8()? {
        0 => EnqueueReason::Sent,
        1 => EnqueueReason::MovedIn,
        _ => return Err("unknown enqueue reason"),
    };
    let recipients = RecipientList::read(fields)?;
    let transaction = read_transaction(fields)?;
    let size = fields.u64()?;
    let [group, delivery_time, user] = fields.attributes()?;
    let user =
        str::from_utf8(user.map_or(&[], |it| it.rest())).map_err(|_| "user is not valid UTF-8")?;
    let large = fields.option(|fields| Ok((fields.u64()?, fields.u32()?)))?;
    let summary = Summary::read(fields)?;
    let appended = AppendMeta {
        stored,
        recipients: Arc::default(),
        enqueue_reason,
        priority: summary.priority,
        expiration: summary.expiration,
        delivery_time: delivery_time
            .map(|mut it| read_timestamp(&mut it))
            .transpose()?,
        group: group.map(|mut it| it.u32()).transpose()?,
        size,
        producer: summary
            .message_id
            .as_ref()
            .map(|id| (qualify(user, id).producer, id.sequence)),
        transaction,
        large: large.map(|(length, _)| LargeFile { id: stored, length }),
    };
    Ok((appended, recipients, summary, large))
}

fn put_transaction(
    out: &mut Vec<u8>,
    transaction: Option<&StoreTransaction>,
) -> Result<(), TooLong> {
    match transaction {
        None => out.push(0),
        Some(StoreTransaction::Local(connection, number)) => {
            out.push(1);
            put_text(out, connection.as_str())?;
            put_u64(out, *number);
        }
        Some(StoreTransaction::Xa(xid)) => {
            out.push(2);
            put_xid(out, xid)?;
        }
    }
    Ok(())
}

fn read_transaction(fields: &mut FieldReader<'_>) -> Result<Option<StoreTransaction>, DecodeError> {
    Ok(match fields.u8()? {
        0 => None,
        1 => Some(StoreTransaction::Local(
            ConnectionId::from_peer(fields.text()?),
            fields.u64()?,
        )),
        2 => Some(StoreTransaction::Xa(read_xid(fields)?)),
        _ => return Err("unknown transaction kind"),
    })
}

fn put_xid(out: &mut Vec<u8>, xid: &Xid) -> Result<(), TooLong> {
    out.extend(xid.format.to_le_bytes());
    put_bytes(out, &xid.global)?;
    put_bytes(out, &xid.branch)
}

fn read_xid(fields: &mut FieldReader<'_>) -> Result<Xid, DecodeError> {
    Ok(Xid {
        format: i32::from_le_bytes(fields.array()?),
        global: Bytes::copy_from_slice(fields.bytes()?),
        branch: Bytes::copy_from_slice(fields.bytes()?),
    })
}
