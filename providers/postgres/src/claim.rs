//! Tracks the rows that a connection has *claimed*, that is, marked in the database as belonging to
//! one of its consumers.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use corriere_core::{Destination, Message, MessageId};
use parking_lot::Mutex;

/// A claimed row, and the id of the consumer that has claimed it. The row can be settled only with
/// that id.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) id: i64,
    pub(crate) consumer: i64,
    /// The message's destination. It distinguishes the message from copies in other queues, which
    /// have the same message id.
    destination: Option<Destination>,
    /// Whether a transaction has deleted the row, so that the acknowledgement has nothing to write.
    is_deleted: AtomicBool,
}

impl Claim {
    pub(crate) fn is_deleted(&self) -> bool {
        self.is_deleted.load(Ordering::Relaxed)
    }

    pub(crate) fn mark_deleted(&self) {
        self.is_deleted.store(true, Ordering::Relaxed);
    }
}

/// The claims of one connection.
///
/// They are indexed by message id, because the application's transaction does not know the id of a
/// row.
#[derive(Debug, Default)]
pub(crate) struct Claims(Mutex<HashMap<Option<MessageId>, Vec<Arc<Claim>>>>);

impl Claims {
    pub(crate) fn add(
        self: &Arc<Self>,
        id: i64,
        consumer: i64,
        group: Option<i64>,
        is_retry: bool,
        message: &Message,
    ) -> Tag {
        let destination = message.headers().destination.clone();
        let message = message.headers().message_id.clone();
        let claim = Arc::new(Claim {
            id,
            consumer,
            destination,
            is_deleted: AtomicBool::new(false),
        });
        self.0
            .lock()
            .entry(message.clone())
            .or_default()
            .push(Arc::clone(&claim));
        Tag {
            claim,
            group,
            is_retry,
            message,
            claims: Arc::clone(self),
        }
    }

    /// Returns the claim on a message.
    ///
    /// Returns `None` if there is no claim. Also returns `None` if the connection has claimed two
    /// copies of the message, which can happen with two subscriptions.
    pub(crate) fn find(&self, message: &Message) -> Option<Arc<Claim>> {
        let headers = message.headers();
        let claims = self.0.lock();
        let same_id = claims.get(&Some(headers.message_id.clone()?))?;
        let mut copies = same_id
            .iter()
            .filter(|claim| claim.destination == headers.destination);
        match (copies.next(), copies.next()) {
            (Some(claim), None) => Some(Arc::clone(claim)),
            _ => None,
        }
    }

    /// Returns the ids of the rows that `consumer` has claimed and the kit still holds.
    pub(crate) fn ids_of(&self, consumer: i64) -> Vec<i64> {
        self.0
            .lock()
            .values()
            .flatten()
            .filter(|claim| claim.consumer == consumer)
            .map(|claim| claim.id)
            .collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

/// The kit's handle to a claimed message. Dropping the tag removes its claim from `Claims`.
#[derive(Debug)]
pub(crate) struct Tag {
    pub(crate) claim: Arc<Claim>,
    pub(crate) group: Option<i64>,
    /// Whether the row was claimed during or after a redelivery delay.
    pub(crate) is_retry: bool,
    message: Option<MessageId>,
    claims: Arc<Claims>,
}

impl Drop for Tag {
    fn drop(&mut self) {
        let message = self.message.take();
        let mut claims = self.claims.0.lock();
        let mut copies = claims.remove(&message).unwrap_or_default();
        copies.retain(|claim| !Arc::ptr_eq(claim, &self.claim));
        if !copies.is_empty() {
            claims.insert(message, copies);
        }
    }
}
