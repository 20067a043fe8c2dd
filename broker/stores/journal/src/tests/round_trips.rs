//! Property-based tests that check that every operation is read back from the journal exactly as it
//! was written.

use std::sync::Arc;

use bytes::Bytes;
use corriere_broker_store::{DeliveryState, Fact, Hold, RemoveReason, SubscriptionName, readdress};
use corriere_core::id::Xid;
use corriere_core::internal::{ConnectionIdInternals, MessageInternals, PropertiesInternals};
use corriere_core::message::{
    Body, BytesBody, DeliveryMode, MapBody, ObjectBody, Priority, StreamBody, Value,
    set_amqp_sections,
};
use corriere_core::{ConnectionId, Destination, DestinationKind, Message, MessageId, Timestamp};
use proptest::option;
use proptest::prelude::*;

use super::*;
use crate::format::change::{AppendMeta, Change};
use crate::index::reader::read_message;

fn text() -> impl Strategy<Value = String> {
    prop::collection::vec(any::<char>(), 0..12).prop_map(String::from_iter)
}

fn value() -> impl Strategy<Value = Value> {
    prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i8>().prop_map(Value::from),
        any::<i16>().prop_map(Value::from),
        any::<u16>().prop_map(Value::Char),
        any::<i32>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<u32>().prop_map(|bits| Value::Float(f32::from_bits(bits))),
        any::<u64>().prop_map(|bits| Value::Double(f64::from_bits(bits))),
        text().prop_map(Value::from),
        prop::collection::vec(any::<u8>(), 0..20).prop_map(Value::from),
    ]
}

fn values() -> impl Strategy<Value = Vec<(String, Value)>> {
    prop::collection::vec((text(), value()), 0..6)
}

fn body() -> impl Strategy<Value = Body> {
    let bytes = || prop::collection::vec(any::<u8>(), 0..3_000).prop_map(Bytes::from);
    prop_oneof![
        Just(Body::Empty),
        Just(Body::Text(None)),
        prop::collection::vec(any::<char>(), 0..600)
            .prop_map(|text| Body::text(String::from_iter(text))),
        bytes().prop_map(|bytes| Body::Bytes(BytesBody::new(bytes))),
        bytes().prop_map(|bytes| Body::Object(ObjectBody::new(bytes))),
        values().prop_map(|values| {
            let mut body = MapBody::new();
            values
                .into_iter()
                .for_each(|(name, value)| body.set_unchecked(name, value));
            Body::Map(body)
        }),
        values().prop_map(|values| {
            let mut body = StreamBody::new();
            for (_, value) in values {
                body.push(value);
            }
            Body::Stream(body)
        }),
    ]
}

fn destination() -> impl Strategy<Value = Destination> {
    use DestinationKind::{Queue, TemporaryQueue, TemporaryTopic, Topic};
    (
        prop::sample::select(vec![Queue, Topic, TemporaryQueue, TemporaryTopic]),
        text(),
    )
        .prop_map(|(kind, name)| {
            Destination::parse(&name, kind)
                .unwrap_or_else(|_| Destination::parse("orders/eu \u{540d}", kind).unwrap())
        })
}

fn message_id() -> impl Strategy<Value = MessageId> {
    (text(), any::<u64>()).prop_map(|(producer, sequence)| {
        MessageId::new(Arc::from(format!("ID:{producer}")), sequence)
    })
}

fn message() -> impl Strategy<Value = Message> {
    let basic = (
        0_u8..=9,
        any::<bool>(),
        any::<u64>(),
        option::of(any::<u64>()),
        option::of(message_id()),
    );
    let optional = (
        option::of(destination()),
        option::of(text()),
        option::of(destination()),
        option::of(text()),
    );
    (body(), values(), basic, optional).prop_map(|(body, properties, basic, optional)| {
        let mut message = Message::new(body);
        for (name, value) in properties {
            message
                .properties_mut_unchecked()
                .set_unchecked(name, value);
        }
        let (priority, persistent, timestamp, expiration, message_id) = basic;
        let (destination, correlation_id, reply_to, message_type) = optional;
        let headers = message.headers_mut();
        headers.priority = Priority::new(priority).unwrap();
        headers.delivery_mode = if persistent {
            DeliveryMode::Persistent
        } else {
            DeliveryMode::NonPersistent
        };
        headers.timestamp = Timestamp(timestamp);
        headers.expiration = expiration.map(Timestamp);
        headers.message_id = message_id;
        headers.destination = destination;
        headers.preserved_id = correlation_id.as_ref().map(|id| format!("ID:{id}").into());
        headers.correlation_id = correlation_id.map(Arc::from);
        headers.reply_to = reply_to;
        headers.message_type = message_type.clone().map(Arc::from);
        set_amqp_sections(&mut message, message_type.map(Bytes::from));
        message
    })
}

fn xid() -> impl Strategy<Value = Xid> {
    let bytes = || prop::collection::vec(any::<u8>(), 0..64).prop_map(Bytes::from);
    (any::<i32>(), bytes(), bytes()).prop_map(|(format, global, branch)| Xid {
        format,
        global,
        branch,
    })
}

fn transaction() -> impl Strategy<Value = StoreTransaction> {
    prop_oneof![
        (text(), any::<u64>()).prop_map(|(connection, number)| StoreTransaction::Local(
            ConnectionId::from_peer(&connection),
            number
        )),
        xid().prop_map(StoreTransaction::Xa),
    ]
}

fn subscription() -> impl Strategy<Value = SubscriptionName> {
    (text(), text()).prop_map(|(client_id, name)| SubscriptionName {
        client_id: client_id.into(),
        name: name.into(),
    })
}

fn addressee() -> impl Strategy<Value = Addressee> {
    (
        destination(),
        option::of(subscription()),
        option::of(destination()),
        any::<bool>(),
    )
        .prop_map(|(destination, subscription, header, is_own)| {
            let header = if is_own {
                Some(destination.clone())
            } else {
                header
            };
            Addressee {
                destination,
                subscription,
                header,
            }
        })
}

fn operation() -> impl Strategy<Value = StoreOperation> {
    let stored = || any::<u64>().prop_map(StoredId);
    let enqueue_reason = || prop::sample::select(vec![EnqueueReason::Sent, EnqueueReason::MovedIn]);
    let reasons = vec![
        RemoveReason::Acknowledged,
        RemoveReason::DeadLettered,
        RemoveReason::Expired,
        RemoveReason::Discarded,
        RemoveReason::Purged,
        RemoveReason::MovedOut,
    ];
    let state = (
        any::<u32>(),
        option::of((any::<u64>(), any::<u64>())),
        any::<(bool, bool)>(),
    )
        .prop_map(
            |(failed, delay, (conversion, possibly_delivered))| DeliveryState {
                failed_deliveries: failed,
                not_before: delay.map(|(not_before, _)| Timestamp(not_before)),
                since: Timestamp(delay.map_or(0, |(_, since)| since)),
                conversion_failed: conversion,
                possibly_delivered,
                hold: [None, Some(Hold::Parked), Some(Hold::Superseded)][failed as usize % 3],
            },
        );
    prop_oneof![
        1 => (stored(), prop::sample::select(reasons), option::of(transaction()))
            .prop_map(|(stored, reason, transaction)| StoreOperation::Remove { stored, reason, transaction }),
        1 => (stored(), state).prop_map(|(stored, state)| StoreOperation::DeliveryState { stored, state }),
        8 => (stored(), prop::collection::vec(addressee(), 0..4), enqueue_reason(), message(), option::of(transaction()))
            .prop_map(|(stored, recipients, reason, message, transaction)| {
                let stored = StoredId(stored.0.min(u64::MAX - 4));
                let (recipients, message) = (recipients.into(), Arc::new(message));
                StoreOperation::Append { stored, recipients, reason, message, transaction, delivery_time: None }
            }),
        1 => (subscription(), destination(), any::<(bool, bool)>(), option::of(".{0,9}".prop_map(Arc::from))).prop_map(
            |(subscription, topic, (no_local, shared), selector)| {
                StoreOperation::CreateSubscription { subscription, topic, no_local, selector, shared }
            }
        ),
        1 => (subscription(), option::of(any::<u64>().prop_map(Timestamp)))
            .prop_map(|(subscription, since)| StoreOperation::SubscriptionOffline { subscription, since }),
        1 => destination().prop_map(StoreOperation::RemoveQueue),
        1 => subscription().prop_map(StoreOperation::RemoveSubscription),
        1 => (".{0,9}", ".{0,9}", option::of(stored()))
            .prop_map(|(key, value, message)| StoreOperation::PutFact(Fact { message, ..Fact::new(key, value) })),
        1 => ".{0,9}".prop_map(|key| StoreOperation::DeleteFact(key.into())),
        1 => xid().prop_map(StoreOperation::Prepare),
        1 => transaction().prop_map(StoreOperation::Commit),
        1 => transaction().prop_map(StoreOperation::Rollback),
    ]
}

/// Returns the `Change` that the record for `operation` should decode to. The `large` field depends
/// on the encoded size, so it is copied from the actual result, `found`.
fn expected(operation: &StoreOperation, found: &Change) -> Change {
    match operation.clone() {
        StoreOperation::Append {
            stored,
            recipients,
            reason,
            message,
            transaction,
            ..
        } => Change::Append(appended(
            found,
            (stored, recipients, reason),
            &message,
            transaction,
        )),
        StoreOperation::CreateSubscription {
            subscription,
            topic,
            no_local,
            selector,
            shared,
        } => Change::CreateSubscription {
            subscription,
            topic,
            no_local,
            selector,
            shared,
        },
        StoreOperation::RemoveSubscription(subscription) => {
            Change::RemoveSubscription(subscription)
        }
        StoreOperation::Remove {
            stored,
            reason,
            transaction,
        } => Change::Remove {
            stored,
            reason,
            transaction,
        },
        StoreOperation::DeliveryState { stored, state } => Change::DeliveryState { stored, state },
        StoreOperation::RemoveQueue(queue) => Change::RemoveQueue(queue),
        StoreOperation::SubscriptionOffline {
            subscription,
            since,
        } => Change::SubscriptionOffline {
            subscription,
            since,
        },
        StoreOperation::PutFact(fact) => Change::PutFact(fact),
        StoreOperation::DeleteFact(key) => Change::DeleteFact(key),
        StoreOperation::Prepare(xid) => Change::Prepare(xid),
        StoreOperation::Commit(transaction) => Change::Commit(transaction),
        StoreOperation::Rollback(transaction) => Change::Rollback(transaction),
    }
}

fn appended(
    found: &Change,
    (stored, to, enqueue_reason): (StoredId, Arc<[Addressee]>, EnqueueReason),
    message: &Message,
    transaction: Option<StoreTransaction>,
) -> AppendMeta {
    let headers = message.headers();
    AppendMeta {
        stored,
        recipients: to,
        enqueue_reason,
        priority: headers.priority,
        expiration: headers.expiration,
        size: message.size() as u64,
        producer: corriere_broker_store::send_id(message).map(|id| (id.producer, id.sequence)),
        transaction,
        large: match found {
            Change::Append(found) => found.large,
            _ => None,
        },
        delivery_time: None,
        group: None,
    }
}

/// Returns `(first stored id, recipients, message)` for an append, and `None` for other operations.
fn message_of(operation: &StoreOperation) -> Option<(StoredId, &[Addressee], &Arc<Message>)> {
    match operation {
        StoreOperation::Append {
            stored,
            recipients,
            message,
            ..
        } => Some((*stored, recipients, message)),
        _ => None,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_store_operation_survives_an_encode_decode_round_trip(
        parts in prop::collection::vec(prop::collection::vec(operation(), 0..6), 1..8),
        writes in 1_usize..4,
    ) {
        let mut journal = Journal::new(8_192);
        let mut written = Vec::new();
        for parts in parts.chunks(parts.len().div_ceil(writes)) {
            written.extend(journal.write(parts).unwrap().entries);
        }
        let (entries, scanned) = journal.read(Tail::default()).unwrap();
        prop_assert_eq!(&entries, &written, "the writer and the scan should report the same entries");
        prop_assert_eq!((scanned.end, scanned.torn_tail), (journal.writer.end(), None));
        let operations = parts.into_iter().flatten().collect::<Vec<_>>();
        prop_assert_eq!(entries.len(), operations.len());
        for (operation, entry) in operations.iter().zip(&entries) {
            prop_assert_eq!(&entry.change, &expected(operation, &entry.change));
            // Skip duplicate ids. The broker never produces them, and they would share a large
            // message file.
            if let Some((stored, recipients, message)) = message_of(operation)
                && operations.iter().filter_map(message_of).filter(|(other, ..)| *other == stored).count() == 1
            {
                for (index, to) in recipients.iter().enumerate() {
                    let reference = reference(entry);
                    let read = read_message(&journal.segments, stored.nth(index), &reference);
                    prop_assert_eq!(read, Ok(readdress(message, to.header.as_ref())));
                }
            }
        }
    }
}

#[test]
fn delivery_count_header_is_not_written_to_the_journal() {
    let mut journal = Journal::new(8_192);
    let received = Message::from_text("x").received(7);
    let StoreOperation::Append {
        stored,
        recipients,
        reason: enqueue_reason,
        ..
    } = append(1, 0)
    else {
        unreachable!()
    };

    let message = Arc::new(received.clone());
    let operation = StoreOperation::Append {
        stored,
        recipients,
        reason: enqueue_reason,
        message,
        transaction: None,
        delivery_time: None,
    };
    let written = journal.write(&[vec![operation]]).unwrap();
    let entry = &written.entries[0];
    let read = read_message(&journal.segments, StoredId(1), &reference(entry)).unwrap();
    assert_eq!(read.headers().delivery_count, 0);
    assert_eq!(Message::clone(&read).received(7), received);
}

#[test]
fn decoder_skips_unknown_optional_records_and_unknown_attributes() {
    use corriere_broker_store::codec::fields;

    use crate::format::record;

    let mut bytes = Vec::new();
    fields::put_attributes(&mut bytes, &[Some(b"known"), None, Some(b"later")]).unwrap();
    let mut reader = fields::FieldReader::new(&bytes);
    assert_eq!(
        reader
            .attributes()
            .unwrap()
            .map(|it| it.map(|it| it.rest())),
        [Some(&b"known"[..]), None]
    );
    reader.finish().unwrap();
    assert_eq!(
        record::read_change(b"r:\x80\0........later"),
        Ok(Change::Unknown)
    );
    assert_eq!(
        record::read_change(b"r:\x7f\0........later"),
        Err("unknown record kind")
    );
}
