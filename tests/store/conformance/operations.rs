//! Short constructors for store operations.

use std::sync::Arc;

use corriere_broker_store::{
    Addressee, EnqueueReason, Fact, RemoveReason, StoreOperation, StoreTransaction, StoredId,
    SubscriptionName,
};
use corriere_core::id::Xid;
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::message::Priority;
use corriere_core::{Destination, Message, MessageId, Timestamp};

pub(crate) fn orders() -> Destination {
    Destination::queue("orders").unwrap()
}

pub(crate) fn audit() -> Destination {
    Destination::queue("audit").unwrap()
}

fn events() -> Destination {
    Destination::topic("events").unwrap()
}

/// Returns one of three subscription names. They differ only in case or trailing space, which some
/// SQL collations ignore.
pub(crate) fn subscription(number: usize) -> SubscriptionName {
    SubscriptionName {
        client_id: "o'brien? \0 {now} 📦".into(),
        name: ["audit", "Audit", "audit "][number].into(),
    }
}

pub(crate) fn xid(number: u64) -> Xid {
    Xid {
        format: -7,
        global: number.to_be_bytes().to_vec().into(),
        branch: vec![0xff].into(),
    }
}

pub(crate) fn transaction(number: u64) -> StoreTransaction {
    StoreTransaction::Xa(xid(number))
}

/// Returns a message whose body and headers depend on `id`.
pub(crate) fn message(id: u64) -> Arc<Message> {
    let mut message = Message::from_text(format!("message {id}"));
    let headers = message.headers_mut();
    headers.message_id = Some(MessageId::new(format!("ID:p{}", id % 5).into(), id));
    headers.priority = Priority::new([4, 4, 9][id as usize % 3]).unwrap();
    headers.expiration = id.is_multiple_of(4).then_some(Timestamp((1 << 42) - id));
    if id.is_multiple_of(7) {
        message
            .properties_mut_unchecked()
            .set_unchecked("JMSXGroupID", id.to_string().as_str().into());
    }
    Arc::new(message)
}

pub(crate) fn send(id: u64) -> StoreOperation {
    send_message(id, message(id))
}

pub(crate) fn send_message(id: u64, message: Arc<Message>) -> StoreOperation {
    let (stored, reason) = (StoredId(id), EnqueueReason::Sent);
    StoreOperation::Append {
        stored,
        recipients: [Addressee::queue(orders())].into(),
        reason,
        message,
        delivery_time: None,
        transaction: None,
    }
}

/// Builds an operation that publishes message `id` to all three test subscriptions.
pub(crate) fn publish(id: u64) -> StoreOperation {
    StoreOperation::Append {
        stored: StoredId(id),
        recipients: (0..3)
            .map(|number| Addressee::subscription(events(), subscription(number)))
            .collect(),
        reason: EnqueueReason::Sent,
        message: message(id),
        delivery_time: None,
        transaction: None,
    }
}

/// The `JMSDestination` of each copy that [`fan_out`] stores.
pub(crate) fn fan_out_headers() -> [Option<Destination>; 3] {
    [
        None,
        Some(Destination::topic("events.eu").unwrap()),
        Some(audit()),
    ]
}

/// Builds an operation that appends `message` to a queue, a subscription and another queue.
pub(crate) fn fan_out(id: u64, message: Arc<Message>) -> StoreOperation {
    let recipients = [
        Addressee::queue(orders()),
        Addressee::subscription(events(), subscription(0)),
        Addressee::queue(audit()),
    ];
    let recipients = recipients.into_iter().zip(fan_out_headers());
    StoreOperation::Append {
        stored: StoredId(id),
        recipients: recipients
            .map(|(to, header)| Addressee { header, ..to })
            .collect(),
        reason: EnqueueReason::Sent,
        message,
        delivery_time: None,
        transaction: None,
    }
}

pub(crate) fn subscribe(number: usize) -> StoreOperation {
    StoreOperation::CreateSubscription {
        subscription: subscription(number),
        topic: events(),
        no_local: number == 0,
        selector: (number == 1).then(|| "region = 'eu'".into()),
        shared: number == 2,
    }
}

pub(crate) fn ack(id: u64) -> StoreOperation {
    StoreOperation::Remove {
        stored: StoredId(id),
        reason: RemoveReason::Acknowledged,
        transaction: None,
    }
}

/// Makes a send or an acknowledgement part of the transaction `number`.
pub(crate) fn within(number: u64, mut operation: StoreOperation) -> StoreOperation {
    if let StoreOperation::Append {
        transaction: id, ..
    }
    | StoreOperation::Remove {
        transaction: id, ..
    } = &mut operation
    {
        *id = Some(transaction(number));
    }
    operation
}

pub(crate) fn put(key: &str, value: u64, message: Option<u64>) -> StoreOperation {
    StoreOperation::PutFact(fact(key, value, message))
}

pub(crate) fn fact(key: &str, value: u64, message: Option<u64>) -> Fact {
    Fact {
        message: message.map(StoredId),
        ..Fact::new(key, value.to_string())
    }
}

pub(crate) fn delete(key: &str) -> StoreOperation {
    StoreOperation::DeleteFact(key.into())
}
