//! Offers topic messages to non-durable subscriptions, in as many steps as their selectors need.
//!
//! Each subscription receives a topic's messages in order, and only those published after its
//! creation.

use corriere_broker_store::EnqueueReason;

use crate::machine::budget::MESSAGE_COST;
use crate::machine::cache::RoutedMessage;
use crate::machine::destinations::Publication;
use crate::machine::errors::Expected;
use crate::machine::ids::{ConnectionKey, QueueKey, TopicKey};
use crate::machine::state::Machine;
use crate::machine::tasks::Task;

impl Machine {
    /// Enqueues `routed`, which has no copies or forwards, on the matching non-durable
    /// subscriptions of `topic`. `has_recipient` tells whether the message has reached another
    /// queue.
    pub(super) fn publish(
        &mut self,
        topic: TopicKey,
        routed: RoutedMessage,
        reason: EnqueueReason,
        from: Option<ConnectionKey>,
        has_recipient: bool,
    ) {
        let remaining = QueueKey(0)..=self.destinations.last_key();
        let subscription_limit = self.publications.subscription_limit();
        let mut publication = Publication {
            routed,
            reason,
            from,
            remaining,
            subscription_limit,
            has_recipient,
            reserved_entries: 0,
        };
        if self.publications.is_pending(topic) {
            // Flow control must see the entries now, because nothing can hold back an accepted
            // message later.
            publication.reserved_entries = self.destinations.non_durable_count(topic);
            self.cache
                .add_entries(publication.routed.target, publication.reserved_entries);
            self.publications.push_back(topic, publication);
        } else {
            self.advance_publication(topic, publication);
        }
    }

    /// Continues the unfinished publications of `topic` until the step's budget is spent.
    pub(super) fn resume_publications(&mut self, topic: TopicKey) {
        while self.publications.is_pending(topic) {
            if self.context.budget().is_spent() {
                return self.tasks.push(Task::Publish(topic));
            }
            let Some(publication) = self.publications.pop_front(topic).expected() else {
                return;
            };
            self.publications
                .set_subscription_limit(publication.subscription_limit);
            self.advance_publication(topic, publication);
            self.publications.set_subscription_limit(None);
            self.context.budget().charge(MESSAGE_COST);
        }
    }

    /// Finishes the topic's oldest publication, or postpones the rest of it.
    fn advance_publication(&mut self, topic: TopicKey, mut publication: Publication) {
        let Publication {
            routed,
            reason,
            from,
            remaining,
            has_recipient,
            reserved_entries,
            ..
        } = &mut publication;
        self.cache
            .remove_entries(routed.target, std::mem::take(reserved_entries));
        let (queues, next) = match routed.message.body().expected() {
            Some(body) => self.destinations.match_non_durable(
                topic,
                remaining,
                *from,
                body,
                self.context.budget(),
            ),
            None => (Vec::new(), None),
        };
        *has_recipient |= !queues.is_empty();
        for queue in queues {
            let message = self.cache.share_with_id(&routed.message);
            self.enqueue(queue, message, *reason);
        }
        if let Some(next) = next {
            *remaining = next..=*remaining.end();
            self.publications.push_front(topic, publication);
            return self.tasks.push(Task::Publish(topic));
        }

        if !*has_recipient {
            self.report_if_unmatched(routed);
        }
        self.cache.release(publication.routed.message);
    }
}
