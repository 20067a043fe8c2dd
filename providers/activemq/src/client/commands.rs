//! Translates provider SPI commands into OpenWire commands.

use std::collections::VecDeque;
use std::sync::Arc;

use corriere_core::dead_letter::Subscriber;
use corriere_core::id::{ProducerId, SessionId, SubscriptionId, TransactionId};
use corriere_core::internal::RedeliveryOverridesInternals;
use corriere_core::provider::{
    Capability, Command, Confirmation, Credit, ProviderError, Receipt, Subscribe, SubscriptionKind,
};
use corriere_core::{Destination, RedeliveryPolicy};

use super::error::RequestContext;
use super::prefetch_window::wire_prefetch;
use super::pull::Pull;
use super::state::{PendingAction, Producer, State, not_found};
use super::subscription::{Flow, Redelivery, Subscription};
use crate::codec::Structure;
use crate::codec::structures::{
    ConsumerInfo, Destination as WireDestination, DestinationOperation, ProducerInfo, RemoveInfo,
    SessionInfo, ShutdownInfo, TransactionOperation,
};
use crate::extensions::ConsumerExtensions;

/// The prefetch size that queue browsers use when connected to an ActiveMQ broker. A policy
/// would replace Java's default of 500 (see [`wire_prefetch`]).
const BROWSER_PREFETCH: i32 = 501;

impl State {
    /// Translates a provider command to OpenWire and queues it for sending. `wants_response`
    /// applies only to acks and `MarkDelivered`, and controls whether the broker is asked to
    /// respond.
    pub(super) fn submit(&mut self, command: Command, wants_response: bool) -> Receipt {
        if let Some(error) = self.terminal_error() {
            return Receipt::ready(Err(error));
        }
        if self.is_closing {
            return Receipt::ready(Err(ProviderError::ConnectionLost));
        }
        self.execute(command, wants_response)
            .unwrap_or_else(|error| Receipt::ready(Err(error)))
    }

    fn execute(
        &mut self,
        command: Command,
        wants_response: bool,
    ) -> Result<Receipt, ProviderError> {
        match command {
            // Ack modes are implemented on the client side.
            Command::OpenSession { session, mode: _ } => self.open_session(session),
            Command::CloseSession { session } => self.close_session(session),
            Command::OpenProducer {
                producer,
                session,
                identity,
                destination,
            } => self.open_producer(producer, session, &identity, destination.as_ref()),
            Command::CloseProducer { producer } => self.close_producer(producer),
            Command::OpenSubscription(subscribe) => self.open_subscription(*subscribe),
            Command::CloseSubscription {
                subscription,
                last_delivered,
            } => self.close_subscription(subscription, last_delivered),
            Command::Send(send) => self.send(send),
            Command::Acknowledge(ack) => self.acknowledge(ack, wants_response),
            Command::MarkDelivered {
                subscription,
                number,
            } => self.mark_delivered(subscription, number, wants_response),
            Command::GrantCredit {
                subscription,
                credit,
            } => self.grant(subscription, credit),
            Command::Drain { subscription } => self.drain(subscription),
            Command::Begin { transaction } => self.begin(transaction),
            Command::End { transaction } => self.xa_request(transaction, TransactionOperation::End),
            Command::Prepare { transaction } => {
                self.xa_request(transaction, TransactionOperation::Prepare)
            }
            Command::Commit {
                transaction: branch @ TransactionId::Xa(_),
                one_phase: true,
            } => self.xa_request(branch, TransactionOperation::CommitOnePhase),
            Command::Commit {
                transaction: branch @ TransactionId::Xa(_),
                one_phase: false,
            } => self.xa_request(branch, TransactionOperation::CommitTwoPhase),
            Command::Rollback {
                transaction: branch @ TransactionId::Xa(_),
                cause: _,
            } => self.xa_request(branch, TransactionOperation::Rollback),
            Command::Forget { transaction } => {
                self.xa_request(transaction, TransactionOperation::Forget)
            }
            Command::Recover => Ok(self.recover()),
            Command::Commit {
                transaction,
                one_phase: _,
            } => self.end_transaction(&transaction, TransactionOperation::CommitOnePhase),
            Command::Rollback {
                transaction,
                cause: _,
            } => self.end_transaction(&transaction, TransactionOperation::Rollback),
            Command::Browse {
                subscription,
                session,
                destination,
                selector,
            } => self.browse(
                subscription,
                session,
                &destination,
                selector.map(|it| it.as_str().into()),
            ),
            Command::CreateTemporary { destination } => {
                Ok(self.change_temporary(&destination, DestinationOperation::Add))
            }
            Command::DeleteTemporary { destination }
            | Command::DeleteDestination { destination } => self.delete_destination(&destination),
            Command::DeadLetter(letter) => self.send_stored_letter(&letter),
            Command::WatchEvents => Ok(self.watch_events()),
            Command::Close => Ok(self.close()),
            Command::Unsubscribe { name, is_shared } => {
                let client_id = if is_shared {
                    self.shared_client_id()?
                } else {
                    self.client_id_for(&name)?
                };
                Ok(self.unsubscribe(client_id, name))
            }
            Command::ListSubscriptions => Ok(self.list_subscriptions()),
            Command::ListTopics {
                name,
                client_id,
                topic,
            } => Ok(self.list_topics(&name, client_id.as_deref(), &topic)),
            Command::SetPrefetch {
                subscription,
                prefetch,
                extension,
            } => self.set_prefetch(subscription, prefetch, extension),
            _ => Err(not_found("handler for this command")),
        }
    }

    fn open_session(&mut self, session: SessionId) -> Result<Receipt, ProviderError> {
        if !self.sessions.insert(session) {
            return Err(ProviderError::AlreadyExists {
                resource: format!("session {session}"),
            });
        }
        let session_id = self.session_id(session);
        let info = SessionInfo {
            response_required: true,
            session_id,
            ..SessionInfo::default()
        };
        Ok(self.request(
            info,
            RequestContext::Other,
            PendingAction::Confirm(Confirmation::Done),
        ))
    }

    fn close_session(&mut self, session: SessionId) -> Result<Receipt, ProviderError> {
        if !self.sessions.remove(&session) {
            return Err(not_found(format_args!("session {session}")));
        }
        let in_session = self
            .subscriptions
            .values()
            .filter(|subscription| subscription.session == session);
        for subscription in in_session
            .map(|subscription| subscription.id)
            .collect::<Vec<_>>()
        {
            self.remove_subscription(subscription, false);
        }
        self.producers
            .retain(|_, producer| producer.session != session);
        Ok(self.remove(self.session_id(session), -1))
    }

    fn open_producer(
        &mut self,
        producer: ProducerId,
        session: SessionId,
        identity: &str,
        destination: Option<&Destination>,
    ) -> Result<Receipt, ProviderError> {
        self.check_session(session)?;
        if self.producers.contains_key(&producer) {
            return Err(ProviderError::AlreadyExists {
                resource: format!("producer {producer}"),
            });
        }

        // Use `identity`, the producer part of the message ids, as the producer id if it is a valid
        // OpenWire id.
        let producer_id =
            identity
                .parse()
                .unwrap_or_else(|_| crate::codec::structures::ProducerId {
                    connection_id: Arc::clone(&self.peer.connection.value),
                    value: producer.0.cast_signed(),
                    session_id: session.0.cast_signed(),
                });
        self.producers.insert(
            producer,
            Producer {
                id: producer_id.clone(),
                session,
            },
        );
        let info = ProducerInfo {
            response_required: true,
            producer_id,
            destination: destination.map(WireDestination::from),
            ..ProducerInfo::default()
        };
        let context = destination.map_or(RequestContext::Other, |destination| {
            RequestContext::Destination(destination.to_string())
        });
        Ok(self.request(info, context, PendingAction::Confirm(Confirmation::Done)))
    }

    fn close_producer(&mut self, producer: ProducerId) -> Result<Receipt, ProviderError> {
        let closed = self
            .producers
            .remove(&producer)
            .ok_or_else(|| not_found(format_args!("producer {producer}")))?;
        Ok(self.remove(closed.id, -1))
    }

    fn open_subscription(&mut self, subscribe: Subscribe) -> Result<Receipt, ProviderError> {
        if subscribe.is_exclusive && !self.peer.capabilities.has(Capability::ExclusiveConsumers) {
            return Err(ProviderError::Unsupported(Capability::ExclusiveConsumers));
        }
        let client_id = match subscribe.kind.name() {
            Some(_) if subscribe.kind.is_shared() => Some(self.shared_client_id()?),
            Some(name) => Some(self.client_id_for(name)?),
            None => None,
        };
        let (prefetch_size, extension) = match subscribe.credit {
            Credit::Window {
                prefetch,
                extension,
            } => {
                let kind = subscribe.destination.kind();
                (wire_prefetch(self.peer.dialect, kind, prefetch), extension)
            }
            Credit::Explicit => (0, None),
        };
        let mut overrides = subscribe.redelivery.unwrap_or_default();
        let dead_letter_hook = overrides.dead_letter_hook.take();
        let (flow, redelivery, additional_predicate) = if self.peer.dialect.has_broker_redelivery()
        {
            let extensions = ConsumerExtensions {
                extension,
                is_default_credit: subscribe.is_default_credit,
                redelivery: overrides,
                is_shared: subscribe.kind.is_shared(),
                is_non_durable: matches!(subscribe.kind, SubscriptionKind::Shared(_)),
            };
            let flow = Flow::BrokerManaged {
                drains: VecDeque::new(),
                is_browser: false,
            };
            (flow, Redelivery::Broker, Some(extensions.to_structure()))
        } else {
            let flow = match subscribe.credit {
                Credit::Window {
                    prefetch,
                    extension,
                } => Flow::Window {
                    prefetch,
                    extension,
                },
                Credit::Explicit => Flow::Pull(Pull::new(self.peer.dialect)),
            };
            (
                flow,
                Redelivery::Client(overrides.apply_to(&RedeliveryPolicy::default())),
                None,
            )
        };
        let info = ConsumerInfo {
            prefetch_size,
            // Pulls need synchronous dispatch, so that the message arrives before the pull's
            // response.
            dispatch_async: prefetch_size > 0,
            no_local: subscribe.no_local,
            selector: subscribe.selector.map(|selector| selector.as_str().into()),
            exclusive: subscribe.is_exclusive,
            priority: subscribe.priority,
            client_id,
            subscription_name: subscribe.kind.name().cloned(),
            retroactive: subscribe.is_retroactive,
            additional_predicate,
            ..ConsumerInfo::default()
        };
        let receipt = self.open_consumer(
            subscribe.subscription,
            subscribe.session,
            &subscribe.destination,
            flow,
            redelivery,
            info,
        )?;
        if let Some(opened) = self.subscriptions.get_mut(&subscribe.subscription) {
            opened.dead_letter_hook = dead_letter_hook;
        }
        Ok(receipt)
    }

    fn browse(
        &mut self,
        subscription: SubscriptionId,
        session: SessionId,
        destination: &Destination,
        selector: Option<Arc<str>>,
    ) -> Result<Receipt, ProviderError> {
        if destination.is_topic() {
            return Err(ProviderError::InvalidDestination {
                destination: destination.to_string(),
                reason: "only a queue can be browsed".to_owned(),
            });
        }

        let (flow, prefetch_size) = if self.peer.dialect.has_explicit_credit() {
            (
                Flow::BrokerManaged {
                    drains: VecDeque::new(),
                    is_browser: true,
                },
                0,
            )
        } else {
            (
                Flow::Browser {
                    credit: 0,
                    is_finished: false,
                    is_reported: false,
                },
                BROWSER_PREFETCH,
            )
        };
        let info = ConsumerInfo {
            browser: true,
            selector,
            prefetch_size,
            dispatch_async: true,
            ..ConsumerInfo::default()
        };
        let redelivery = Redelivery::Client(RedeliveryPolicy::default());
        self.open_consumer(subscription, session, destination, flow, redelivery, info)
    }

    fn open_consumer(
        &mut self,
        subscription: SubscriptionId,
        session: SessionId,
        destination: &Destination,
        flow: Flow,
        redelivery: Redelivery,
        info: ConsumerInfo,
    ) -> Result<Receipt, ProviderError> {
        self.check_session(session)?;
        if self.subscriptions.contains_key(&subscription) {
            return Err(ProviderError::AlreadyExists {
                resource: format!("subscription {subscription}"),
            });
        }

        let wire_destination = WireDestination::from(destination);
        // ActiveMQ relies on clients to reject consumers on another connection's temporary
        // destination.
        if wire_destination
            .owner()
            .is_some_and(|owner| owner != &*self.peer.connection.value)
        {
            return Err(ProviderError::InvalidDestination {
                destination: destination.to_string(),
                reason:
                    "only the connection that created a temporary destination can consume from it"
                        .to_owned(),
            });
        }

        let consumer_id = self.consumer_id(session, subscription);
        let mut requested = wire_destination.clone();
        // ActiveMQ creates a missing queue for a browser, unless the name is a list. The comma
        // makes it a list of one.
        if info.browser
            && self.peer.dialect.is_classic()
            && destination.is_physical()
            && !destination.is_temporary()
        {
            requested.physical_name = format!("{},", requested.physical_name).into();
        }

        let info = ConsumerInfo {
            response_required: true,
            consumer_id: consumer_id.clone(),
            destination: Some(requested),
            ..info
        };
        let has_window = info.prefetch_size > 0 && !info.browser;
        let mut new = Subscription::new(
            subscription,
            session,
            consumer_id,
            wire_destination,
            flow,
            redelivery,
        );
        new.has_window = has_window;
        new.selector.clone_from(&info.selector);
        let kind = info
            .subscription_name
            .clone()
            .map_or(SubscriptionKind::Unnamed, SubscriptionKind::Durable);
        new.subscriber = Subscriber::new(&kind, info.client_id.as_deref(), None);
        self.subscriptions.insert(subscription, new);
        let context = match (&info.subscription_name, &info.client_id) {
            (Some(name), Some(client_id)) => RequestContext::Durable {
                name: Arc::clone(name),
                client_id: Arc::clone(client_id),
                destination: Some(destination.to_string()),
            },
            _ => RequestContext::Destination(destination.to_string()),
        };

        // On a Corriere broker, also request a drain, so that the receipt completes only after the
        // first prefetched messages have arrived.
        let needs_drain = self.peer.dialect.has_explicit_credit() && info.prefetch_size > 0;
        if needs_drain {
            self.request_with(
                info,
                None,
                context,
                PendingAction::SubscriptionOpened(subscription),
            );
            return self.drain(subscription);
        }

        Ok(self.request(
            info,
            context,
            PendingAction::SubscriptionOpened(subscription),
        ))
    }

    fn close_subscription(
        &mut self,
        subscription: SubscriptionId,
        last_delivery_number: u64,
    ) -> Result<Receipt, ProviderError> {
        let closing = self.subscription(subscription)?;
        closing.mark_delivered(last_delivery_number);
        closing.close();
        self.fail_drains(subscription);
        let closing = self.subscription(subscription)?;
        if closing.is_done() {
            return Ok(self
                .remove_subscription(subscription, true)
                .unwrap_or_else(done));
        }

        if closing.is_listener() {
            // The closing consumer would otherwise take what other stopping workers return, and
            // return that behind the rest of its group.
            drop(self.set_prefetch(subscription, 0, Some(0))?);
            return Ok(done());
        }

        // The session may still settle some deliveries. Corriere allows that after `RemoveInfo`,
        // but ActiveMQ would requeue them, so with ActiveMQ the removal is deferred.
        if !closing.broker_redelivers() || std::mem::replace(&mut closing.is_removed, true) {
            return Ok(done());
        }
        let consumer = closing.consumer.clone();
        let last_delivered = closing.last_delivered();
        Ok(self.remove(consumer, last_delivered))
    }

    /// Removes a subscription, and sends `RemoveInfo` if it has not been sent yet. Returns a
    /// receipt for the broker's response only if `is_awaited` is set and this call sent the
    /// command.
    pub(super) fn remove_subscription(
        &mut self,
        id: SubscriptionId,
        is_awaited: bool,
    ) -> Option<Receipt> {
        self.fail_drains(id);
        let subscription = self.subscriptions.remove(&id)?;
        if subscription.is_removed {
            return None;
        }
        self.returned.remember(&subscription);
        self.prepare_handover(&subscription);
        let last_delivered = subscription.last_delivered();
        let consumer = subscription.consumer;
        if is_awaited {
            return Some(self.remove(consumer, last_delivered));
        }
        self.send_oneway(remove_info(consumer, last_delivered));
        None
    }

    fn fail_drains(&mut self, id: SubscriptionId) {
        let Some(subscription) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let error = not_found(format_args!("subscription {id}"));
        let drains = subscription.take_drains().into_iter();
        self.effects
            .confirmations
            .extend(drains.map(|confirmer| (confirmer, Err(error.clone()))));
    }

    fn remove(&mut self, object: impl Into<Structure>, last_delivered: i64) -> Receipt {
        let info = RemoveInfo {
            response_required: true,
            ..remove_info(object, last_delivered)
        };
        self.request(
            info,
            RequestContext::Other,
            PendingAction::Confirm(Confirmation::Done),
        )
    }

    fn close(&mut self) -> Receipt {
        for subscription in self.subscriptions.keys().copied().collect::<Vec<_>>() {
            self.remove_subscription(subscription, false);
        }
        let info = remove_info(self.peer.connection.clone(), -1);
        let info = RemoveInfo {
            response_required: true,
            ..info
        };
        let receipt = self.request(info, RequestContext::Other, PendingAction::Closed);
        self.is_closing = true;
        if !self.shuts_down_after_response() {
            self.shut_down();
        }
        receipt
    }

    /// Returns whether a closing connection must wait for the broker's response before it calls
    /// [`Self::shut_down`].
    pub(super) fn shuts_down_after_response(&self) -> bool {
        // A broker responds once it has accepted all sends, but `ShutdownInfo` makes it disconnect
        // at once. When the socket closes, Artemis also discards the acknowledgements and other
        // commands that it has not yet executed. ActiveMQ discards them when a write fails, which
        // happens behind a proxy that closes both directions together. A Corriere broker executes
        // them in both cases.
        let dialect = self.peer.dialect;
        self.has_unconfirmed_send || dialect.is_artemis() || dialect.is_classic()
    }

    /// Sends `ShutdownInfo` and closes the outgoing queue, so that no further commands can be sent.
    pub(super) fn shut_down(&mut self) {
        self.send_oneway(ShutdownInfo::default());
        self.close_outbox();
    }

    fn check_session(&self, session: SessionId) -> Result<(), ProviderError> {
        if self.sessions.contains(&session) {
            return Ok(());
        }
        Err(not_found(format_args!("session {session}")))
    }

    pub(super) fn subscription(
        &mut self,
        id: SubscriptionId,
    ) -> Result<&mut Subscription, ProviderError> {
        self.subscriptions
            .get_mut(&id)
            .ok_or_else(|| not_found(format_args!("subscription {id}")))
    }
}

pub(super) fn done() -> Receipt {
    Receipt::ready(Ok(Confirmation::Done))
}

fn remove_info(object: impl Into<Structure>, last_delivered: i64) -> RemoveInfo {
    RemoveInfo {
        object_id: Some(object.into()),
        last_delivered_sequence_id: last_delivered,
        ..RemoveInfo::default()
    }
}
