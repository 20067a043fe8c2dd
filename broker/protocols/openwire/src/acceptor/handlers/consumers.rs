//! Handles consumer and browser commands: open, pull and close.

use std::fmt::Display;
use std::time::Duration;

use corriere_activemq::extensions::ConsumerExtensions;
use corriere_activemq::structures::{self as wire, JavaException};
use corriere_core::internal::SelectorInternals;
use corriere_core::provider::{
    AcceptorCommand, Cause, Command, Credit, Cursor, ProviderError, Subscribe, SubscriptionKind,
    SubscriptionOptions,
};
use corriere_core::{Destination, RedeliveryOverrides, Selector, SessionId, SubscriptionId};
use tokio::time::Instant;

use super::commands::DEFAULT_SESSION;
use super::{Connection, PendingAction, Rejection, Responder};
use crate::acceptor::advisories::{AdvisoryInterest, MAX_CONSUMERS};
use crate::acceptor::consumer_info::{self, durable_name, prefetch};
use crate::acceptor::deliveries::Consumer;
use crate::acceptor::pulls::{CreditAction, Request};
use crate::acceptor::unacked::LAST_DELIVERED_UNKNOWN;

const CONSUMER_INFO: &str = "ConsumerInfo";

impl Connection {
    pub(crate) fn open_consumer(
        &mut self,
        info: wire::ConsumerInfo,
        responder: Responder,
    ) -> Result<(), Rejection> {
        let (id, destination) = (info.consumer_id.clone(), info.destination.clone());
        let subscription_name = info.subscription_name.clone();
        let result = self.try_open_consumer(info, responder);
        if let Err(rejection) = &result {
            let none: &dyn Display = &"none";
            let destination = destination.as_ref().map_or(none, |destination| destination);
            self.log_rejected_consumer(&id, destination, subscription_name.as_deref(), rejection);
        }
        result
    }

    /// Logs a rejected consumer. Warns only once per connection, because some clients retry
    /// indefinitely.
    pub(crate) fn log_rejected_consumer(
        &mut self,
        consumer: &wire::ConsumerId,
        destination: &dyn Display,
        subscription_name: Option<&str>,
        rejection: &Rejection,
    ) {
        let is_first = self.logged_rejections.insert(CONSUMER_INFO);
        let (peer, client_id) = (self.peer, self.client_id());
        if is_first {
            tracing::warn!(
                %peer, client_id, %consumer, %destination, subscription_name, %rejection,
                "consumer rejected; further rejections on this connection are logged at debug level"
            );
        } else {
            tracing::debug!(
                %peer, client_id, %consumer, %destination, subscription_name, %rejection,
                "consumer rejected"
            );
        }
    }

    fn try_open_consumer(
        &mut self,
        info: wire::ConsumerInfo,
        responder: Responder,
    ) -> Result<(), Rejection> {
        let id = &info.consumer_id;
        self.check_owner(&id.connection_id, "the consumer")?;
        let key = (id.session_id, id.value);
        let state = self.deliveries.lock();
        // The id of a consumer that the provider has closed can be reused.
        let known = self
            .consumers
            .get(&key)
            .copied()
            .filter(|number| state.consumers.contains_key(number));
        let exists = known.is_some() || state.advisory_consumers.contains(id);
        drop(state);
        if self.dialect.has_consumer_extensions() && info.destination.is_none() {
            return self.set_prefetch(known, &info, responder);
        }
        if exists {
            self.respond_ok(responder);
            return Ok(());
        }

        let session = self.session(id.session_id)?;
        let Some(destination) = &info.destination else {
            return Err(Rejection::new(
                JavaException::InvalidDestination,
                "consumer has no destination",
            ));
        };

        if id.session_id == DEFAULT_SESSION
            && let Some(interest) = AdvisoryInterest::from_destination(destination)
        {
            // This consumer is as old as the connection, so it would have been suspended with the
            // others.
            if info.prefetch_size > 0 {
                self.resume_timer.cancel();
            }
            let consumer = info.consumer_id;
            // Another `WatchEvents` would repeat the existing destinations to the other advisory
            // consumers.
            let is_watching = self.deliveries.lock().advisory_consumers.is_watching();
            if is_watching {
                self.on_watch_started(&consumer, interest, responder, Ok(()));
                return Ok(());
            }
            return self.submit(
                Command::WatchEvents,
                PendingAction::WatchStarted {
                    consumer,
                    interest,
                    responder,
                },
            );
        }

        check_supported(&info)?;
        if info.additional_predicate.is_some() && !self.dialect.has_consumer_extensions() {
            return Err(Rejection::unsupported("additional predicates"));
        }
        if let Some(name) = durable_name(&info) {
            self.check_durable(name)?;
        }

        let destination = destination.to_core()?;
        let consumer_destination = destination.clone();
        let subscription = SubscriptionId(self.next_number());
        let command = if info.browser {
            Command::Browse {
                subscription,
                session,
                destination,
                selector: selector(&info)?,
            }
        } else {
            let subscribe = self.subscribe(&info, subscription, session, destination)?;
            Command::OpenSubscription(Box::new(subscribe))
        };
        self.consumers.insert(key, subscription);
        let consumer = Consumer::new(&info, self.dialect);
        self.deliveries
            .lock()
            .consumers
            .insert(subscription, consumer);
        let provider = self.provider()?;
        let receipt = provider.submit(command);
        if info.browser {
            let credit =
                prefetch(info.prefetch_size).or((!self.dialect.has_explicit_credit()).then_some(1));
            if let Some(credit) = credit {
                provider.submit_oneway(Command::GrantCredit {
                    subscription,
                    credit,
                });
            }
        }

        let action = PendingAction::ConsumerOpened {
            subscription,
            consumer: info.consumer_id,
            destination: consumer_destination,
            subscription_name: info.subscription_name,
            responder,
        };
        self.track_receipt(receipt, action);
        Ok(())
    }

    fn subscribe(
        &self,
        info: &wire::ConsumerInfo,
        subscription: SubscriptionId,
        session: SessionId,
        destination: Destination,
    ) -> Result<Subscribe, Rejection> {
        let extensions = if self.dialect.has_consumer_extensions() {
            ConsumerExtensions::from_structure(info.additional_predicate.as_ref())?
        } else {
            ConsumerExtensions {
                is_default_credit: consumer_info::is_default(info),
                redelivery: client_side_redelivery(),
                ..ConsumerExtensions::default()
            }
        };
        let credit =
            prefetch(info.prefetch_size).map_or(Credit::Explicit, |prefetch| Credit::Window {
                prefetch,
                extension: extensions.extension,
            });
        Ok(Subscribe {
            subscription,
            session,
            destination,
            credit,
            selector: selector(info)?,
            is_exclusive: info.exclusive,
            priority: info.priority,
            no_local: info.no_local,
            is_default_credit: extensions.is_default_credit,
            kind: match durable_name(info).cloned() {
                None => SubscriptionKind::Unnamed,
                Some(name) if !extensions.is_shared => SubscriptionKind::Durable(name),
                Some(name) if extensions.is_non_durable => SubscriptionKind::Shared(name),
                Some(name) => SubscriptionKind::SharedDurable(name),
            },
            is_retroactive: info.retroactive,
            redelivery: Some(extensions.redelivery),
            cursor: Cursor::default(),
            options: SubscriptionOptions::default(),
        })
    }

    /// Responds to `ConsumerInfo`. If the consumer was opened, also sends its buffered deliveries.
    pub(crate) fn on_consumer_opened(
        &mut self,
        subscription: SubscriptionId,
        consumer: &wire::ConsumerId,
        responder: Responder,
        outcome: Result<(), ProviderError>,
    ) {
        let exists = outcome.is_ok();
        self.respond(responder, outcome);
        if exists {
            self.deliveries.start_dispatch(subscription);
        } else {
            // The client may have reused this id for another consumer by now.
            let id = (consumer.session_id, consumer.value);
            if self.consumers.get(&id) == Some(&subscription) {
                self.consumers.remove(&id);
            }
            self.deliveries.lock().consumers.remove(&subscription);
        }
    }

    /// Finishes opening an advisory consumer once the provider has responded to `WatchEvents`.
    pub(crate) fn on_watch_started(
        &mut self,
        consumer: &wire::ConsumerId,
        interest: AdvisoryInterest,
        responder: Responder,
        outcome: Result<(), ProviderError>,
    ) {
        if self.deliveries.lock().advisory_consumers.is_full() {
            let reason =
                format!("a connection can have at most {MAX_CONSUMERS} advisory consumers");
            return self.respond_error(
                responder,
                Rejection::new(JavaException::ResourceAllocation, reason),
            );
        }

        let is_watching = outcome.is_ok();
        // Clients subscribe to advisories automatically, so do not fail them just because the
        // provider has no temporary destinations.
        match outcome {
            Err(ProviderError::Unsupported(_)) => self.respond_ok(responder),
            outcome => self.respond(responder, outcome),
        }

        let mut state = self.deliveries.lock();
        let existing = state.advisory_consumers.add(consumer, interest);
        if is_watching {
            // Hold the lock so that newer advisories cannot overtake those for existing
            // destinations.
            self.deliveries.send_advisories(existing);
        }
    }

    /// Handles a `MessagePull` from a zero-prefetch consumer. Corriere clients repurpose the
    /// `timeout` field: it holds the number of messages requested, or -1 for a drain request.
    pub(crate) fn pull(
        &mut self,
        pull: &wire::MessagePull,
        responder: Responder,
    ) -> Result<(), Rejection> {
        let provider = self.provider()?;
        let id = &pull.consumer_id;
        let Some(&subscription) = self.consumers.get(&(id.session_id, id.value)) else {
            self.respond_ok(responder);
            return Ok(());
        };

        if self.dialect.has_explicit_credit() {
            let request = pull_credit(pull.timeout).map_or(Request::Drain, Request::Grant);
            let mut state = self.deliveries.lock();
            let consumer = state.consumers.get_mut(&subscription);
            let is_accepted = consumer.is_none_or(|consumer| consumer.grants.request(request));
            drop(state);
            if !is_accepted {
                return Err(Rejection::illegal_state(format_args!(
                    "too many pending pulls for consumer {id}"
                )));
            }
            self.forward_credit(subscription);
        } else {
            let mut state = self.deliveries.lock();
            let mut is_new = false;
            if let Some(consumer) = state.consumers.get_mut(&subscription) {
                consumer.may_be_suspended = false;
                is_new = consumer.pulls.begin();
            }
            drop(state);
            if is_new {
                provider.submit_oneway(Command::GrantCredit {
                    subscription,
                    credit: 1,
                });
            }
            match u64::try_from(pull.timeout) {
                Ok(0) => self.pull_timers.set(subscription, None),
                Ok(timeout) => {
                    // Treat a deadline that overflows as no timeout.
                    let deadline = Instant::now().checked_add(Duration::from_millis(timeout));
                    self.pull_timers.set(subscription, deadline);
                }
                Err(_) => {
                    self.pull_timers.set(subscription, None);
                    self.on_pull_timeout(subscription);
                }
            }
        }
        self.respond_ok(responder);
        Ok(())
    }

    /// Forwards the credit grants and drain requests that a Corriere client has queued for
    /// `subscription` to the provider. Large grants are split into batches. When a drain has
    /// completed, sends the client an empty `MessageDispatch`.
    pub(crate) fn forward_credit(&mut self, subscription: SubscriptionId) {
        let Ok(provider) = self.provider() else {
            return;
        };
        while let Some(action) = self.deliveries.next_credit_action(subscription) {
            match action {
                CreditAction::Submit(Request::Grant(credit)) => {
                    provider.submit_oneway(Command::GrantCredit {
                        subscription,
                        credit,
                    });
                }
                CreditAction::Submit(Request::Drain) => {
                    let receipt = provider.submit(Command::Drain { subscription });
                    self.track_receipt(receipt, PendingAction::Drained { subscription });
                }
                CreditAction::Drained => self.deliveries.send_empty_dispatch(subscription),
            }
        }
    }

    /// Handles the timeout of a `MessagePull`. Asks the provider to drain the subscription, which
    /// revokes the credit granted for that pull.
    pub(crate) fn on_pull_timeout(&mut self, subscription: SubscriptionId) {
        let mut state = self.deliveries.lock();
        let is_waiting = state
            .consumers
            .get_mut(&subscription)
            .is_some_and(|consumer| consumer.pulls.expire());
        drop(state);
        if is_waiting {
            // This fails only if the connection is closed.
            let _ = self.submit(
                Command::Drain { subscription },
                PendingAction::Drained { subscription },
            );
        }
    }

    /// Called when the provider has finished draining a zero-prefetch consumer, which means that it
    /// has used or revoked all of the consumer's credit.
    pub(crate) fn on_drained(&mut self, subscription: SubscriptionId) {
        let mut state = self.deliveries.lock();
        let Some(consumer) = state.consumers.get_mut(&subscription) else {
            return;
        };
        if self.dialect.has_explicit_credit() {
            consumer.grants.on_drained();
            drop(state);
            self.forward_credit(subscription);
        } else if consumer.pulls.on_drained() {
            drop(state);
            self.deliveries.send_empty_dispatch(subscription);
        }
    }

    /// Closes a consumer.
    ///
    /// `last` is the broker sequence id of the last message that reached the application.
    /// Unacknowledged messages up to `last` are marked as delivered. A Corriere client can still
    /// acknowledge these messages after closing the consumer. Messages after `last` were only
    /// prefetched, so they are requeued with their delivery count unchanged.
    pub(crate) fn close_consumer(
        &mut self,
        id: &wire::ConsumerId,
        last: i64,
        responder: Responder,
    ) -> Result<(), Rejection> {
        self.check_owner(&id.connection_id, "the consumer")?;
        let provider = self.provider()?;
        let key = (id.session_id, id.value);
        let mut state = self.deliveries.lock();
        if state.advisory_consumers.contains(id) {
            state.advisory_consumers.retain(|watcher| watcher != id);
            drop(state);
            self.respond_ok(responder);
            return Ok(());
        }
        let Some(&subscription) = self.consumers.get(&key) else {
            return Err(Rejection::illegal_state(format_args!(
                "unknown consumer {id}"
            )));
        };

        let Some(consumer) = state.consumers.get_mut(&subscription) else {
            // The provider has already closed this consumer.
            drop(state);
            self.consumers.remove(&key);
            self.pull_timers.set(subscription, None);
            self.respond_ok(responder);
            return Ok(());
        };

        let unacked = &mut consumer.unacked;
        let delivered = if last == LAST_DELIVERED_UNKNOWN {
            unacked.oldest()
        } else {
            unacked.up_to(last)
        };
        let last_delivered = delivered.unwrap_or(0).max(unacked.last_delivered());
        let unsettled = unacked
            .oldest()
            .filter(|oldest| *oldest <= last_delivered && !consumer.is_browser);
        let flag = unacked
            .flag_up_to(subscription, last)
            .filter(|_| last == LAST_DELIVERED_UNKNOWN);
        unacked.close(last_delivered);
        if !self.dialect.acknowledges_after_close() || consumer.is_browser || unacked.is_done() {
            state.consumers.remove(&subscription);
            self.consumers.remove(&key);
        }

        drop(state);
        self.pull_timers.set(subscription, None);
        if let Some(flag) = flag {
            provider.submit_oneway(flag);
        }

        let close = if unsettled.is_some() && !self.dialect.acknowledges_after_close() {
            // Requeue now, as ActiveMQ does, instead of waiting for the session to close.
            let cause = Cause::failure("consumer closed before acknowledging the message");
            Command::Acceptor(AcceptorCommand::AbortSubscription {
                subscription,
                last_delivered,
                cause,
            })
        } else {
            Command::CloseSubscription {
                subscription,
                last_delivered,
            }
        };
        self.submit(close, PendingAction::Respond(responder))
    }

    /// Removes a closed consumer once all its deliveries are settled.
    pub(crate) fn remove_consumer_if_done(&mut self, subscription: SubscriptionId) {
        let mut state = self.deliveries.lock();
        let done = state
            .consumers
            .get(&subscription)
            .filter(|consumer| consumer.unacked.is_done());
        if let Some(key) = done.map(|consumer| (consumer.id.session_id, consumer.id.value)) {
            state.consumers.remove(&subscription);
            self.consumers.remove(&key);
        }
    }
}

/// Decodes the credit that a Corriere client sends in the `timeout` field of a `MessagePull`.
/// Returns `None` for a drain request.
///
/// The credit is not capped at the maximum prefetch. A cap would leave the client waiting forever
/// for the rest of the messages it requested.
fn pull_credit(timeout: i64) -> Option<u32> {
    let credit = u64::try_from(timeout).ok()?;
    Some(u32::try_from(credit).unwrap_or(u32::MAX).max(1))
}

fn selector(info: &wire::ConsumerInfo) -> Result<Option<Selector>, Rejection> {
    Selector::parse_optional(info.selector.as_deref().unwrap_or_default())
        .map_err(|error| Rejection::new(JavaException::InvalidSelector, error))
}

/// Returns an error if the consumer requests a feature that this broker does not implement.
fn check_supported(info: &wire::ConsumerInfo) -> Result<(), Rejection> {
    let features = [
        (
            info.maximum_pending_message_limit > 0,
            "pending message limits (`maximumPendingMessageLimit`)",
        ),
        (info.network_subscription, "broker networks"),
    ];
    features
        .iter()
        .find(|(requested, _)| *requested)
        .map_or(Ok(()), |(_, name)| Err(Rejection::unsupported(name)))
}

/// Returns the broker-side redelivery policy for third-party clients. Redeliveries are unlimited,
/// because these clients enforce the limit themselves.
///
/// The policy has a one-second delay to prevent a busy loop. When a client sends a poison ack for a
/// message that is already in a DLQ, the broker requeues the message and dispatches it again.
fn client_side_redelivery() -> RedeliveryOverrides {
    let delay = Duration::from_secs(1);
    RedeliveryOverrides::default()
        .with_maximum_redeliveries(None)
        .with_initial_delay(delay)
        .with_delay(delay)
        .with_backoff_multiplier(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_credit_is_not_capped_at_the_maximum_prefetch() {
        assert_eq!(pull_credit(-1), None);
        for (timeout, credit) in [(0, 1), (1, 1), (32_768, 32_768), (i64::MAX, u32::MAX)] {
            assert_eq!(pull_credit(timeout), Some(credit), "{timeout}");
        }
    }
}
