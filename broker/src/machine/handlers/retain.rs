//! Retains topic messages. See `destinations/retained.rs`.
//!
//! If a flagged message waits for the store anyway, its retained copy is written *early*, in the
//! same batch. Otherwise the copy is written when the message is published, and only the sender's
//! confirmation waits for it.

use std::sync::Arc;

use corriere_broker_store::producers::sender;
use corriere_broker_store::{StoreError, StoredId};
use corriere_core::internal::MessageInternals;
use corriere_core::provider::{Confirmation, ProviderError, SendMessage};
use corriere_core::{Body, Destination, DiscardReason, Message};

use crate::machine::cache::RoutedMessage;
use crate::machine::continuation::OnStored;
use crate::machine::destinations::{RetainedIds, RetainedMessages};
use crate::machine::ids::{ConnectionKey, RequestId, Target};
use crate::machine::state::Machine;
use crate::machine::store_writes::SideWrites;
use crate::machine::warnings::WarningKind;

impl Machine {
    pub(crate) fn retaining_topics(&self, topics: &Destination) -> Vec<Destination> {
        self.retained.flagged_topics(topics)
    }

    pub(crate) fn find_retained(
        &self,
        topic: &Destination,
    ) -> Option<(StoredId, Option<Arc<Message>>)> {
        self.retained.find_flagged(topic)
    }

    /// Fails if the message asks to be retained and its user or its transaction has no room for
    /// that.
    #[inline]
    pub(super) fn check_room_to_retain(
        &mut self,
        connection: ConnectionKey,
        send: &SendMessage,
    ) -> Result<(), ProviderError> {
        let message = &send.message;
        let Some(to) = &message.headers().destination else {
            return Ok(());
        };
        let may_retain = to.is_topic() || to.is_composite();

        // Another broker has confirmed a bridged message, and a rejection would hold up those
        // behind it.
        if !may_retain || !RetainedMessages::is_flagged(message) || message.is_bridged() {
            return Ok(());
        }

        for deletion in self.retained.expire(self.context.wall()) {
            self.writes.push(deletion);
        }
        for topic in to
            .members()
            .filter(|it| it.is_topic() && !it.is_temporary())
        {
            self.retained.check_room(&topic, message)?;
            if let Some(id) = &send.transaction {
                let sends = self.transactions.active(connection, id)?.sends_mut();
                sends.reserve_retained(&topic, message, self.retained.budget_bytes())?;
            }
        }
        Ok(())
    }

    /// Returns whether retaining `message` needs room in the store. Clearing a retained message
    /// never does, and a user whose retained messages fill its share can still replace them.
    pub(super) fn needs_store_to_retain(&self, message: &Message) -> bool {
        let Some(to) = &message.headers().destination else {
            return false;
        };
        let may_retain = to.is_topic() || to.is_composite();
        if !may_retain || !RetainedMessages::is_flagged(message) || message.body().size() == 0 {
            return false;
        }
        let is_full = self.admission.store_full_reason().is_some();
        let mut topics = to
            .members()
            .filter(|it| it.is_topic() && !it.is_temporary());
        topics.any(|topic| is_full || self.retained.growth(&topic, message) > 0)
    }

    /// Returns the name of `target`, if it is a topic that can retain messages.
    fn retaining_topic(&self, target: Target) -> Option<&Destination> {
        self.destinations
            .name(target)
            .filter(|it| it.is_physical() && !it.is_temporary())
    }

    /// Adds the writes that retain `routed` to `side`. They must follow the continuation that
    /// publishes it.
    pub(super) fn retain_early(&mut self, routed: &RoutedMessage, side: &mut SideWrites<OnStored>) {
        for part in std::iter::once(routed).chain(&routed.forwards) {
            if let (Target::Topic(_), Some(message)) = (part.target, part.message.body())
                && RetainedMessages::is_flagged(message)
                && let Some(topic) = self.retaining_topic(part.target).cloned()
            {
                let ids = RetainedIds {
                    routed: part.message.id(),
                    stored: self.cache.next_id(),
                };
                self.retained.add_incoming(&topic, ids);
                side.operations
                    .extend(RetainedMessages::store_operations(&topic, message, ids));
                side.continuations.push(OnStored::Retained(topic, ids));
            }
        }
    }

    /// Keeps a published message for future retroactive consumers, if the publisher or the topic's
    /// policy asks for it to be retained. `routed` is the id with which it was routed.
    pub(super) fn retain(&mut self, target: Target, message: &Arc<Message>, routed: StoredId) {
        let Some(topic) = self.retaining_topic(target) else {
            return;
        };
        let count = self
            .destinations
            .limits(topic, Some(target))
            .retained_messages;
        let is_flagged = RetainedMessages::is_flagged(message);
        if !is_flagged && count == 0 {
            return;
        }

        let topic = topic.clone();
        let fits = if is_flagged {
            self.retain_flagged(&topic, message, routed)
        } else {
            self.retained.add_recent(&topic, message, count)
        };
        if !fits
            && self
                .warnings
                .is_due(&topic, WarningKind::Eviction, self.context.now())
        {
            let text =
                "dropping retained messages: they exceed their share of `broker.memory_limit`";
            self.warn(topic, None, text.to_owned());
        }
    }

    /// Returns `false` if `message` does not fit. The topic then has no retained message, rather
    /// than an outdated one.
    pub(super) fn retain_flagged(
        &mut self,
        topic: &Destination,
        message: &Message,
        routed: StoredId,
    ) -> bool {
        let (fits, empty) = (
            self.retained.fits_overdraft(topic, message),
            Message::new(Body::Empty),
        );
        if !fits {
            self.report_discard(topic, DiscardReason::NotRetained);
        }

        let message = if fits { message } else { &empty };
        let ids = match self.retained.written_ids(topic.name(), routed) {
            Some(ids) if fits => ids,
            _ => {
                let ids = RetainedIds {
                    routed,
                    stored: self.cache.next_id(),
                };
                self.retained.note_late_write(topic.name());
                self.writes
                    .begin_batch(None, OnStored::Retained(topic.clone(), ids));
                for operation in RetainedMessages::store_operations(topic, message, ids) {
                    self.writes.extend_last(operation);
                }
                ids
            }
        };

        // No consumer can free this debit, so only growth is charged.
        let (mut debit, growth) = (
            self.retained.debit(topic),
            self.retained.growth(topic, message),
        );
        if self.store_account.share().is_none() {
            debit = None;
        } else if growth > 0 {
            let bytes = growth + debit.map_or(0, |it| it.amount());
            debit = Some(self.store_account.debit(&sender(message).into(), bytes));
        }
        self.retained.set_flagged(topic, message, ids, debit);
        fits
    }

    pub(super) fn on_retained_stored(
        &mut self,
        topic: Destination,
        ids: RetainedIds,
        outcome: &Result<(), StoreError>,
    ) {
        self.retained.end_write(&topic, ids, outcome.is_ok());
        if let Err(error) = outcome
            && self
                .warnings
                .is_due(&topic, WarningKind::Full, self.context.now())
        {
            self.warn(
                topic,
                None,
                format!("cannot store the retained message: {error}"),
            );
        }
    }

    /// Confirms a send or commit that has enqueued its messages, once the retained messages among
    /// them are stored. `write_count` is from before it enqueued them.
    pub(super) fn confirm_enqueued(&mut self, request: RequestId, write_count: u64) {
        if self.retained.write_count() == write_count {
            self.confirm(request, Ok(Confirmation::Done));
        } else {
            self.writes.join_unsubmitted(
                |it| matches!(it, OnStored::Retained(..)),
                OnStored::Enqueued(request),
            );
        }
    }
}
