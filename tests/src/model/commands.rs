//! Updates the reference model for each input that the broker's state machine receives.

use std::collections::BTreeSet;

use corriere_broker::machine::{ConnectionKey, Input, RequestId};
use corriere_core::id::Xid;
use corriere_core::internal::RedeliveryOverridesInternals;
use corriere_core::provider::{AckKind, Cause, Command, Credit, Subscribe};
use corriere_core::{SessionId, Timestamp, TransactionId};

use super::entry::{DeadLetterCause, QueueKey, SubscriptionKey, transaction_key};
use super::lifecycle::Requeue;
use super::session::{CommitPhase, Connection, Producer, Session, Subscription};
use super::{ExpectedResponse, Model};

impl Model {
    /// Applies `input` to the model. Must be called before the same input is passed to the broker's
    /// state machine.
    pub fn apply(&mut self, now: Timestamp, input: &Input) {
        self.now = self.now.max(now);
        self.current_ack = None;
        self.resumes_appends = false;
        self.expected_events.clear();
        self.fire_timers();
        if !matches!(input, Input::Tick) && !self.supports_paging {
            self.admit_blocked();
        }

        match input {
            Input::Connect {
                connection,
                identity,
                client_id,
                ..
            } => self.connections.push(Connection {
                key: *connection,
                identity: identity.clone(),
                client_id: client_id.clone(),
                is_open: true,
            }),
            Input::Command {
                connection,
                request_id,
                command,
            } => {
                self.apply_command(*connection, *request_id, command);
            }
            Input::Disconnected { connection } => {
                self.close_connection(*connection);
            }
            Input::Stored { batch, outcome } => {
                let index = self
                    .batches
                    .iter()
                    .position(|open| open.id == *batch)
                    .expect("batch is pending in the model");
                let batch = self.batches.remove(index);
                self.on_batch_completed(&batch, outcome);
            }
            Input::Loaded { messages } => self.on_loaded(messages),
            Input::StoreFull { .. } => {
                self.space_available = false;
                self.on_store_full();
            }
            Input::StoreSpaceAvailable => self.space_available = true,
            Input::Tick
            | Input::StoreReserve { .. }
            | Input::Scanned { .. }
            | Input::Spilled { .. }
            | Input::StartCleanup
            | Input::ResumeSchedules
            | Input::DeleteDestination { .. } => {}
            Input::SetPrefetch { queue, prefetch } => self.set_prefetch(queue, *prefetch),
            Input::Admin {
                request_id,
                request,
            } => self.apply_admin_request(*request_id, request),
        }
        self.reset_slow_flags();
        self.resume_store_if_ready();
        self.reset_fairness(input);
    }

    /// Fires all timers that are due. Blocked sends time out before any message expires. In the
    /// opposite order, an expiry could free memory and admit a send that should have timed out.
    fn fire_timers(&mut self) {
        self.time_out_blocked_sends();
        let first = self.positions + 1;
        let mut index = 0;
        while index < self.entries.len() {
            if !self.expire_if_due(index) {
                index += 1;
            }
        }
        self.expired_together = first..self.positions + 1;
    }

    fn apply_command(
        &mut self,
        connection: ConnectionKey,
        request_id: RequestId,
        apply_command: &Command,
    ) {
        if !self.connection_is_open(connection) {
            self.requests
                .expect_now(connection, request_id, ExpectedResponse::AnyError);
            return;
        }

        let response = match apply_command {
            Command::OpenSession { session, .. } => {
                self.sessions.push(Session {
                    connection,
                    id: *session,
                });
                ExpectedResponse::Done
            }
            Command::OpenProducer {
                destination: Some(to),
                ..
            } if to.is_temporary()
                && !self
                    .temporaries
                    .iter()
                    .any(|existing| existing.destination == *to) =>
            {
                ExpectedResponse::InvalidDestination
            }
            Command::OpenProducer {
                producer, session, ..
            } => {
                let session = Session {
                    connection,
                    id: *session,
                };
                self.if_known(self.sessions.contains(&session), |model| {
                    model.producers.push(Producer {
                        session,
                        id: *producer,
                    });
                })
            }
            Command::CloseProducer { producer } => {
                let is_known = self.has_producer(connection, *producer);
                self.if_known(is_known, |model| {
                    model.producers.retain(|other| {
                        !(other.session.connection == connection && other.id == *producer)
                    });
                })
            }
            Command::OpenSubscription(subscribe)
                if !self.may_consume(connection, &subscribe.destination) =>
            {
                ExpectedResponse::InvalidDestination
            }
            Command::OpenSubscription(subscribe) => {
                if self.sessions.contains(&Session {
                    connection,
                    id: subscribe.session,
                }) {
                    if let Some(name) = subscribe.kind.durable_name() {
                        return self.open_durable_sub(connection, request_id, subscribe, name);
                    }
                    self.open_subscription(connection, subscribe);
                    return self
                        .expect_after_dispatch((connection, subscribe.subscription), request_id);
                }
                ExpectedResponse::NotFound
            }
            Command::Unsubscribe {
                name,
                is_shared: false,
            } => {
                return self.unsubscribe(connection, request_id, name);
            }
            Command::Browse {
                subscription,
                session,
                destination,
                ..
            } => self.open_browser(
                Session {
                    connection,
                    id: *session,
                },
                *subscription,
                destination,
            ),
            Command::CreateTemporary { destination } => {
                self.create_temporary(connection, destination)
            }
            Command::DeleteTemporary { destination } => {
                self.delete_temporary(connection, destination)
            }
            Command::WatchEvents => {
                self.watch(connection);
                ExpectedResponse::Done
            }
            Command::GrantCredit {
                subscription,
                credit,
            } => {
                if let Some(response) = self.grant_to_browser(connection, *subscription, *credit) {
                    return self.requests.expect_now(connection, request_id, response);
                }
                let subscription = self.open_subscription_mut(&(connection, *subscription));
                subscription.map_or(ExpectedResponse::NotFound, |subscription| {
                    subscription.granted += u64::from(*credit);
                    ExpectedResponse::Done
                })
            }
            Command::SetPrefetch {
                subscription,
                prefetch,
                extension,
            } => {
                let window = Credit::Window {
                    prefetch: (*prefetch).max(1),
                    extension: *extension,
                };
                return self.change_window(connection, request_id, *subscription, window);
            }
            Command::Drain { subscription } => {
                if self.drain_browser(connection, *subscription, request_id) {
                    return;
                }
                let key = (connection, *subscription);
                if let Some(subscription) = self.open_subscription_mut(&key) {
                    subscription.draining = subscription.granted;
                    return self.expect_after_dispatch(key, request_id);
                }
                ExpectedResponse::NotFound
            }
            Command::MarkDelivered { subscription, .. }
                if self.browser_mut(connection, *subscription).is_some() =>
            {
                ExpectedResponse::Done
            }
            Command::MarkDelivered {
                subscription,
                number,
                ..
            } => {
                let subscription = self.subscription_mut(&(connection, *subscription));
                subscription.map_or(ExpectedResponse::NotFound, |subscription| {
                    subscription.mark_delivered(*number);
                    ExpectedResponse::Done
                })
            }
            Command::Send(send) => {
                let transaction = send
                    .transaction
                    .as_ref()
                    .map(|id| transaction_key(connection, id));
                let is_known = self.has_producer(connection, send.producer);
                if transaction
                    .as_ref()
                    .is_some_and(|key| self.open_transaction(connection, key).is_none())
                {
                    ExpectedResponse::AnyError
                } else if self
                    .transactions
                    .iter()
                    .any(|it| Some(&it.key) == transaction.as_ref() && it.is_rollback_only)
                {
                    ExpectedResponse::RolledBack
                } else if is_known && self.targets_missing_temporary(&send.message) {
                    // The transaction stays valid, because no consumer could have received the
                    // message.
                    self.temporary_coverage[0] += 1;
                    ExpectedResponse::InvalidDestination
                } else if is_known {
                    self.send(connection, request_id, send);
                    return;
                } else {
                    transaction
                        .iter()
                        .for_each(|key| self.mark_rollback_only(key));
                    ExpectedResponse::NotFound
                }
            }
            Command::CloseSubscription {
                subscription,
                last_delivered,
            } => {
                let key = (connection, *subscription);
                let browsers = self.browsers.len();
                self.browsers.retain(|browser| browser.key != key);
                if self.browsers.len() < browsers {
                    ExpectedResponse::Done
                } else if self.open_subscription_mut(&key).is_none() {
                    ExpectedResponse::NotFound
                } else {
                    self.close_subscription(&key, *last_delivered);
                    return self.requests.expect_eventually(connection, request_id);
                }
            }
            Command::CloseSession { session } => {
                let session = Session {
                    connection,
                    id: *session,
                };
                if !self.sessions.contains(&session) {
                    ExpectedResponse::NotFound
                } else {
                    self.close_session(&session);
                    return self.requests.expect_eventually(connection, request_id);
                }
            }
            Command::Acknowledge(ack) => {
                let first_new_enqueue = self.pending_enqueues.len();
                match self.acknowledge(connection, ack) {
                    ExpectedResponse::Done => {
                        self.current_ack = Some(request_id);
                        self.requests.expect_eventually(connection, request_id);
                        if matches!(ack.kind, AckKind::Poison { .. }) {
                            let moves = self.pending_enqueues[first_new_enqueue..].iter();
                            let stored = moves.filter_map(|it| it.source_entry.as_ref()?.stored);
                            self.requests.allow_loads(stored.collect());
                        }
                        return;
                    }
                    response => response,
                }
            }
            Command::Begin { transaction } => self.begin(connection, transaction),
            Command::End { transaction } => self.dissociate(connection, transaction),
            Command::Prepare { transaction } => {
                return self.request_completion(
                    connection,
                    request_id,
                    transaction,
                    (CommitPhase::Prepare, false),
                );
            }
            Command::Commit {
                transaction,
                one_phase,
            } => {
                return self.request_completion(
                    connection,
                    request_id,
                    transaction,
                    (CommitPhase::Commit, *one_phase),
                );
            }
            Command::Recover => ExpectedResponse::Recovered(self.prepared()),
            Command::Forget { .. } => ExpectedResponse::NotFound,
            Command::Rollback { transaction, cause } => {
                let key = transaction_key(connection, transaction);
                if self.transaction_mut(&key).is_none_or(|transaction| {
                    transaction.completion_batch.is_some()
                        || (transaction.owner != Some(connection) && transaction.prepared.is_none())
                }) {
                    ExpectedResponse::NotFound
                } else {
                    self.roll_back(&key, cause.as_ref());
                    return self.requests.expect_eventually(connection, request_id);
                }
            }
            Command::Close => {
                self.close_connection(connection);
                return self.requests.expect_eventually(connection, request_id);
            }
            // Other commands do not affect delivery.
            _ => ExpectedResponse::Any,
        };
        self.requests.expect_now(connection, request_id, response);
    }

    /// Returns the prepared transactions in the order they were prepared.
    #[must_use]
    pub fn prepared(&self) -> Vec<Xid> {
        let mut prepared: Vec<_> = self
            .transactions
            .iter()
            .filter(|transaction| transaction.completion_batch.is_none())
            .filter_map(|transaction| match &transaction.key.1 {
                TransactionId::Xa(xid) => Some((transaction.prepared?, xid.clone())),
                TransactionId::Local(_) => None,
            })
            .collect();
        prepared.sort_unstable();
        prepared.into_iter().map(|(_, xid)| xid).collect()
    }

    fn if_known(&mut self, is_known: bool, change: impl FnOnce(&mut Self)) -> ExpectedResponse {
        if is_known {
            change(self);
            ExpectedResponse::Done
        } else {
            ExpectedResponse::NotFound
        }
    }

    fn has_producer(&self, connection: ConnectionKey, producer: corriere_core::ProducerId) -> bool {
        self.producers
            .iter()
            .any(|other| other.session.connection == connection && other.id == producer)
    }

    pub(super) fn open_subscription_mut(
        &mut self,
        key: &SubscriptionKey,
    ) -> Option<&mut Subscription> {
        self.subscription_mut(key)
            .filter(|subscription| subscription.is_open)
    }

    fn open_subscription(&mut self, connection: ConnectionKey, subscribe: &Subscribe) {
        let key = (connection, subscribe.subscription);
        let queue_key = if subscribe.destination.is_topic() {
            QueueKey::Private {
                topic: subscribe.destination.clone(),
                subscription: key,
            }
        } else {
            QueueKey::Queue(subscribe.destination.clone())
        };
        self.open_subscription_at(connection, subscribe, queue_key);
    }

    pub(super) fn open_subscription_at(
        &mut self,
        connection: ConnectionKey,
        subscribe: &Subscribe,
        queue_key: QueueKey,
    ) {
        let key = (connection, subscribe.subscription);
        let policy = self.redelivery_for(queue_key.destination());
        self.policy_coverage[0] +=
            u64::from(subscribe.redelivery.is_none() && policy != self.config.redelivery);
        self.subscriptions.push(Subscription {
            key,
            session: Session {
                connection,
                id: subscribe.session,
            },
            queue_key,
            no_local: subscribe.no_local,
            is_open: true,
            credit: subscribe.credit,
            has_default_credit: subscribe.is_default_credit,
            is_reported_slow: false,
            granted: 0,
            draining: 0,
            policy: subscribe
                .redelivery
                .clone()
                .unwrap_or_default()
                .apply_to(&policy),
            epoch: 0,
            last_dispatched: 0,
            last_delivered: 0,
            individually_delivered: BTreeSet::new(),
        });
        self.inherit_retries(&key);
        self.window_coverage[0] += u64::from(self.adopt_prefetch(&key));
    }

    /// Closes a subscription. What happens to its messages depends on their state:
    ///
    /// - Prefetched messages are requeued with their delivery counts unchanged.
    /// - Messages awaiting redelivery to this subscription can go to any consumer once their delay
    ///   has elapsed.
    /// - Messages that the application has received stay in flight, so that the session can still
    ///   acknowledge them.
    fn close_subscription(&mut self, key: &SubscriptionKey, last_delivered: u64) {
        let Some(subscription) = self.subscription_mut(key) else {
            return;
        };
        subscription.mark_delivered(last_delivered);
        subscription.is_open = false;
        let queue_key = subscription.queue_key.clone();
        self.deactivate(key);
        self.recall(key);
        for entry in &mut self.entries {
            if entry.reserved_for.as_ref() == Some(key) {
                entry.reserved_for = None;
                entry.not_before = entry.lasting_delay();
            }
        }

        if let QueueKey::Private { topic, .. } = &queue_key {
            // The private queue is deleted with its subscription.
            let before = self.entries.len();
            self.entries
                .retain(|entry| !(entry.queue_key == queue_key && entry.holder.is_none()));
            let discarded = (before - self.entries.len()) as u64;
            self.stats_mut(topic).discarded += discarded;
        }
    }

    /// Requeues the subscription's prefetched messages without incrementing their delivery counts.
    /// Unless the subscription is closed, a message that was reserved for redelivery to it stays
    /// reserved.
    pub(super) fn recall(&mut self, key: &SubscriptionKey) {
        let Some(subscription) = self.subscription(key) else {
            return;
        };
        let (snapshot, policy) = (subscription.clone(), subscription.policy.clone());
        let is_prefetched = |number| !snapshot.reached_application(number);
        let prefetched = self
            .unsettled(key.0, key.1)
            .into_iter()
            .filter(|number| is_prefetched(*number))
            .count();
        self.requeue_all(
            key,
            is_prefetched,
            false,
            &DeadLetterCause::Abandoned,
            &policy,
        );

        // Refund the explicit credit that the recalled messages used.
        if let Some(subscription) = self.subscription_mut(key)
            && subscription.credit == Credit::Explicit
        {
            subscription.granted += prefetched as u64;
        }
    }

    fn close_session(&mut self, session: &Session) {
        let keys: Vec<SubscriptionKey> = self
            .subscriptions
            .iter()
            .filter(|subscription| subscription.session == *session)
            .map(|subscription| subscription.key)
            .collect();
        for key in &keys {
            if self.open_subscription_mut(key).is_some() {
                self.close_subscription(key, 0);
            }
            let Some(policy) = self
                .subscription(key)
                .map(|subscription| subscription.policy.clone())
            else {
                continue;
            };
            self.requeue_all(key, |_| true, true, &DeadLetterCause::Abandoned, &policy);
        }

        self.browsers.retain(|browser| browser.session != *session);
        // Keep a subscription while a transaction still locks one of its deliveries.
        let entries = &self.entries;
        self.subscriptions.retain(|subscription| {
            subscription.session != *session
                || entries.iter().any(|entry| {
                    entry
                        .holder
                        .as_ref()
                        .is_some_and(|holder| holder.subscription == subscription.key)
                })
        });
        self.producers
            .retain(|producer| producer.session != *session);
        self.sessions.retain(|other| other != session);
    }

    /// Closes all of the connection's resources and discards its blocked sends. The broker is no
    /// longer required to answer the connection's pending requests.
    fn close_connection(&mut self, key: ConnectionKey) {
        self.blocked_sends
            .retain(|pending| pending.connection != key);
        self.requests.forget(key);
        let open: Vec<_> = self
            .transactions
            .iter()
            .filter(|transaction| {
                transaction.owner == Some(key) && transaction.completion_batch.is_none()
            })
            .map(|transaction| transaction.key.clone())
            .collect();
        for key in open {
            self.roll_back(&key, None);
        }

        let sessions: Vec<SessionId> = self
            .sessions
            .iter()
            .filter(|session| session.connection == key)
            .map(|session| session.id)
            .collect();
        for id in sessions {
            self.close_session(&Session {
                connection: key,
                id,
            });
        }

        self.remove_temporaries_of(key);
        for connection in self
            .connections
            .iter_mut()
            .filter(|connection| connection.key == key)
        {
            connection.is_open = false;
        }
    }

    /// Requeues each unacknowledged delivery on subscription `key` whose delivery number satisfies
    /// `predicate`. If `is_counted` is set, also increments the delivery counts.
    pub(super) fn requeue_all(
        &mut self,
        key: &SubscriptionKey,
        predicate: impl Fn(u64) -> bool,
        is_counted: bool,
        dlq_cause: &DeadLetterCause,
        policy: &corriere_core::RedeliveryPolicy,
    ) {
        let is_open = self
            .subscription(key)
            .is_some_and(|subscription| subscription.is_open);
        while let Some(index) = self.first_unacked(key, &predicate) {
            let was_reserved = self.entries[index]
                .holder
                .as_ref()
                .is_some_and(|holder| holder.was_reserved);
            let requeue = Requeue {
                is_counted,
                dlq_cause: dlq_cause.clone(),
                policy: policy.clone(),
                not_before: None,
                reserved_for: (is_open && was_reserved).then_some(*key),
            };
            self.requeue(index, requeue);
        }
    }
}

impl Subscription {
    /// Records that the application has received all deliveries up to `number`, which is clamped to
    /// the last dispatched delivery.
    pub(super) fn mark_delivered(&mut self, number: u64) {
        self.last_delivered = self.last_delivered.max(number.min(self.last_dispatched));
    }

    /// Returns whether a delivery is known to have reached the application.
    #[must_use]
    pub fn reached_application(&self, number: u64) -> bool {
        number <= self.last_delivered || self.individually_delivered.contains(&number)
    }

    /// Returns whether the subscription has credit for one more message. `unsettled` lists the
    /// numbers of its unacknowledged deliveries.
    #[must_use]
    pub fn has_credit(&self, unsettled: &[u64]) -> bool {
        match self.credit {
            Credit::Explicit => self.granted > 0,
            Credit::Window {
                prefetch,
                extension,
            } => {
                let with_application = unsettled
                    .iter()
                    .filter(|number| self.reached_application(**number))
                    .count();
                let extra = extension.map_or(with_application, |extension| {
                    with_application.min(extension as usize)
                });
                unsettled.len() < prefetch as usize + extra
            }
        }
    }
}

/// Converts an optional failure cause into a dead-letter cause.
pub(super) fn dead_letter_cause(cause: Option<&Cause>) -> DeadLetterCause {
    cause.map_or(DeadLetterCause::Abandoned, |cause| {
        DeadLetterCause::Failure(cause.clone())
    })
}
