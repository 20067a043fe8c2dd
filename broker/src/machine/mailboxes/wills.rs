//! Wills: the messages that the broker publishes for a mailbox whose connection has ended.
//!
//! A will is stored while its connection is open, so a restart publishes the wills of the
//! connections that a crash has ended. One store batch publishes a will, retains it and deletes its
//! fact, so a crash cannot repeat it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use corriere_broker_store::codec::fields::{DecodeError, FieldReader};
use corriere_broker_store::{
    EnqueueReason, StoreOperation, StoredId, decode_message, encode_message,
};
use corriere_core::internal::MessageInternals;
use corriere_core::message::RETAIN;
use corriere_core::quota::Charge;
use corriere_core::{Message, Timestamp};

use super::{MailboxStep, milliseconds};
use crate::machine::accounts::Debit;
use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::{MailboxWrite, OnStored};
use crate::machine::errors::Expected;
use crate::machine::facts::{FactKey, Fields};
use crate::machine::footprint;
use crate::machine::store_writes::SideWrites;
use crate::machine::timers::{MailboxTimer, Timer};

#[derive(Debug)]
pub(crate) struct Will {
    /// The message, with the user who needs the permission to send it as its schedule owner.
    pub(crate) message: Message,
    mailbox: u64,
    delay_millis: u64,
    /// `None` while the connection is open.
    due: Option<Timestamp>,
    /// The last message that was routed before the first attempt to publish the will.
    follows: Option<StoredId>,
    pub(crate) charge: Option<Charge>,
    /// What the fact takes of a nearly full store.
    pub(crate) debit: Option<Arc<Debit>>,
}

impl Will {
    pub(crate) fn new(message: Message, delay: Duration) -> Self {
        Self {
            message,
            mailbox: 0,
            delay_millis: milliseconds(delay),
            due: None,
            follows: None,
            charge: None,
            debit: None,
        }
    }

    fn to_fact(&self, number: u64) -> Option<StoreOperation> {
        let mut message = Vec::new();
        encode_message(&mut message, &self.message)?;
        Some(
            FactKey::Will(number).put(
                Fields::default()
                    .u64(self.mailbox)
                    .u64(self.delay_millis)
                    .bytes(&message),
            ),
        )
    }
}

impl MailboxStep<'_> {
    pub(super) fn add_will(&mut self, mailbox: u64, mut will: Will) -> u64 {
        will.mailbox = mailbox;
        let number = self.mailboxes.next_number();
        if let Some(fact) = will.to_fact(number).expected() {
            self.writes.push(fact);
        }
        self.mailboxes.wills.insert(number, Box::new(will));
        number
    }

    pub(crate) fn recover_will(&mut self, number: u64, value: &Bytes) -> Result<(), DecodeError> {
        let mut fields = FieldReader::new(value);
        let (mailbox, delay_millis) = (fields.u64()?, fields.u64()?);
        let message = decode_message(&fields.shared_bytes(value)?).ok_or("invalid message")?;
        self.mailboxes.reserve_number(number.max(mailbox));
        let will = Will {
            mailbox,
            delay_millis,
            ..Will::new(message, Duration::ZERO)
        };
        self.mailboxes.wills.insert(number, Box::new(will));
        Ok(())
    }

    /// Starts the delay of a will whose connection has ended. The delay ends no later than the
    /// will's mailbox.
    pub(super) fn start_will_delay(&mut self, number: u64) {
        let now = self.context.now();
        let Some(will) = self.mailboxes.will(number).expected() else {
            return;
        };
        if let Some(charge) = &mut will.charge {
            charge.set(footprint::weight(will.message.size()));
        }

        let (mailbox, delay_millis) = (will.mailbox, will.delay_millis);
        let mut due = now;
        if let Some(mailbox) = self.mailboxes.get_mut(mailbox)
            && let Some(since) = mailbox.offline_since
        {
            due = Timestamp(
                since
                    .0
                    .saturating_add(delay_millis.min(mailbox.expiry_millis)),
            );
            if due > now {
                mailbox.will = Some(number);
            }
        }
        self.set_will_due(number, due.max(now));
    }

    pub(super) fn set_will_due(&mut self, number: u64, due: Timestamp) {
        let Some(will) = self.mailboxes.will(number).expected() else {
            return;
        };
        if let Some(earlier) = will.due.replace(due) {
            self.timers
                .remove(earlier, Timer::Mailbox(MailboxTimer::Will(number)));
        }
        self.timers
            .insert(due, Timer::Mailbox(MailboxTimer::Will(number)));
    }

    /// Returns whether the will exists and is still waiting for its delay.
    pub(super) fn is_will_delayed(&mut self, number: u64) -> bool {
        let now = self.context.now();
        self.mailboxes
            .will(number)
            .is_some_and(|will| will.due > Some(now))
    }

    pub(crate) fn cancel_will(&mut self, number: u64) {
        if let Some(will) = self.mailboxes.will(number).expected()
            && let Some(due) = will.due
        {
            self.timers
                .remove(due, Timer::Mailbox(MailboxTimer::Will(number)));
        }
        self.mailboxes.wills.remove(&number);
        self.writes.push(FactKey::Will(number).delete());
    }

    /// Returns the message of a will as it must be published now.
    pub(super) fn due_will(&mut self, number: u64) -> Option<Message> {
        let (will, now) = (self.mailboxes.will(number).expected()?, self.context.wall());
        let mut message = will.message.clone();
        let target = will.message.headers().destination.as_ref().expected()?;
        // While the will was waiting for room, its device may have come back and said so.
        let follows = *will.follows.get_or_insert(self.cache.last_id());
        if self.retained.has_newer(target.name(), follows) {
            message.properties_mut_unchecked().remove(RETAIN);
        }
        let headers = message.headers_mut();
        if let Some(expiration) = headers.expiration {
            headers.expiration = Some(now.saturating_add(expiration.since(headers.timestamp)));
        }
        headers.timestamp = now;
        Some(message)
    }

    /// Stores an admitted will atomically with `side`, and deletes its fact.
    pub(crate) fn store_will(
        &mut self,
        number: u64,
        routed: RoutedMessage,
        mut side: SideWrites<OnStored>,
    ) {
        side.operations.insert(0, FactKey::Will(number).delete());
        // Like a dead letter, a will has no sender who could repeat it if the store is full.
        let append = self
            .destinations
            .append_operation(&routed, EnqueueReason::MovedIn, || None);
        self.writes.begin_batch(
            append,
            OnStored::Mailbox(Box::new(MailboxWrite::Will { number, routed })),
        );
        self.writes.join_last(side);
    }
}
