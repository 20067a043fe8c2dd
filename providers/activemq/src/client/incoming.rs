//! Handles commands received from the broker.

use corriere_core::id::SubscriptionId;
use corriere_core::provider::{Cause, Confirmation, Event};

use super::error::{RequestContext, to_provider_error};
use super::poison_notes;
use super::responses::ResponseStatus;
use super::state::{PendingLetter, State};
use super::subscription::Flow;
use super::temporary::advisory_topics;
use crate::codec::Structure;
use crate::codec::conversion::ConversionLimits;
use crate::codec::structures::{
    Destination as WireDestination, DestinationInfo, DestinationOperation, IntegerResponse,
    KeepAliveInfo, Message, MessageAck, MessageDispatch,
};

impl State {
    pub(super) fn receive(&mut self, structure: Structure) {
        match structure {
            Structure::MessageDispatch(dispatch) => self.on_dispatch(&dispatch),
            Structure::Response(response) => {
                self.response(response.correlation_id, ResponseStatus::Done);
            }
            Structure::DataResponse(response) => {
                self.response(response.correlation_id, ResponseStatus::Done);
            }
            Structure::DataArrayResponse(response) => {
                let list = read_list(response.data.as_deref().unwrap_or_default());
                self.response(response.correlation_id, ResponseStatus::Value(list));
            }
            Structure::IntegerResponse(response) => {
                let vote = Confirmation::Prepared {
                    must_commit: response.result != IntegerResponse::XA_READ_ONLY,
                };
                self.response(response.correlation_id, ResponseStatus::Value(vote));
            }
            Structure::ExceptionResponse(response) => {
                self.response(
                    response.correlation_id,
                    ResponseStatus::Failed(response.exception),
                );
            }
            Structure::ConnectionError(failed) => {
                let error =
                    to_provider_error(failed.exception, &RequestContext::Other, &self.peer.url);
                if error.ends_connection() {
                    tracing::warn!(peer = self.peer.url, %error, "broker reported an asynchronous error");
                    // The broker is about to close the socket. Keep this error as the cause.
                    self.terminate(error);
                } else {
                    self.effects.events.push(Event::CommandFailed { error });
                }
            }
            Structure::BrokerSubscriptionInfo(part) => self.on_subscription_infos(*part),
            Structure::ConsumerControl(control) => self.control(&control),
            Structure::KeepAliveInfo(alive) if alive.response_required => {
                self.send_oneway(KeepAliveInfo::default());
            }
            Structure::ConnectionControl(control) => {
                if let Some(urls) = control.connected_brokers {
                    self.effects.events.push(Event::BrokersListed { urls });
                }
            }
            // This client does not use broker information.
            other => tracing::trace!(
                peer = self.peer.url,
                command = other.name(),
                "ignoring command"
            ),
        }
    }

    fn on_dispatch(&mut self, dispatch: &MessageDispatch) {
        if dispatch.consumer_id == self.advisory_consumer() {
            self.on_advisory(dispatch);
            return;
        }
        let id = SubscriptionId(dispatch.consumer_id.value.cast_unsigned());
        let Some(subscription) = self.subscriptions.get_mut(&id) else {
            // The consumer has been closed. The broker will requeue the message.
            return;
        };

        let Some(message) = &dispatch.message else {
            match &mut subscription.flow {
                Flow::Browser { is_finished, .. } => *is_finished = true,
                Flow::Pull(pull) => pull.on_empty_dispatch(),
                Flow::BrokerManaged {
                    is_browser: true, ..
                } => {
                    self.effects
                        .events
                        .push(Event::BrowseEnded { subscription: id });
                }
                Flow::BrokerManaged { drains, .. } => {
                    let drained = drains
                        .pop_front()
                        .map(|confirmer| (confirmer, Ok(Confirmation::Done)));
                    self.effects.confirmations.extend(drained);
                }
                Flow::Window { .. } => {}
            }
            self.deliver(id);
            return;
        };

        if let Flow::Pull(pull) = &mut subscription.flow {
            pull.on_message();
        }
        if subscription.is_stale(dispatch.command_id) {
            self.deliver(id);
            return;
        }

        let failures = u32::try_from(dispatch.redelivery_counter).unwrap_or(0);
        let mut converted = message.to_core(ConversionLimits::default());
        if let Ok(converted) = &mut converted
            && !self.peer.dialect.has_failure_details()
        {
            poison_notes::read(converted, message.original_destination.as_ref());
        }

        match converted {
            Ok(converted) if !subscription.is_browser() && subscription.is_exhausted(failures) => {
                let cause = Cause::failure(format!(
                    "redelivery limit exceeded after {failures} failed deliveries"
                ));
                let hook = subscription.dead_letter_hook.as_ref();
                let recorded = hook.and_then(|hook| hook.start(&converted, &cause.text));
                let message_id = message.message_id.clone().unwrap_or_default();
                let letter = PendingLetter {
                    subscription: id,
                    arrival: subscription.push_exhausted(message_id, converted, failures),
                    cause,
                };
                if let Some(recorded) = recorded {
                    self.started_hooks.push((recorded, letter));
                    self.refresh_subscription(id);
                } else {
                    self.dead_letter_exhausted(&letter);
                }
            }
            Ok(converted) => {
                let message_id = message.message_id.clone().unwrap_or_default();
                let attempts = self
                    .returned
                    .take_attempts(subscription, &converted, failures);
                subscription.push(message_id, converted, failures, attempts, message.droppable);
            }
            Err(error) => {
                tracing::error!(
                    peer = self.peer.url,
                    message_id = ?message.message_id.as_ref().map(ToString::to_string),
                    %error,
                    "cannot decode message; dead-lettering it"
                );
                let ack = single_ack(dispatch, message);
                if subscription.is_browser() {
                    self.acknowledge_untracked(ack);
                } else {
                    self.reject_message(ack, &error.to_string());
                }
            }
        }
        self.deliver(id);
    }

    /// Handles an advisory about a created or deleted temporary destination.
    fn on_advisory(&mut self, dispatch: &MessageDispatch) {
        let Some(message) = &dispatch.message else {
            return;
        };
        self.acknowledge_untracked(MessageAck {
            destination: Some(advisory_topics()),
            ..single_ack(dispatch, message)
        });
        let Some(Structure::DestinationInfo(info)) = &message.data_structure else {
            return;
        };

        let DestinationInfo {
            destination,
            operation_type,
            ..
        } = &**info;
        if let Some(Ok(destination)) = destination.as_ref().map(WireDestination::to_core) {
            let exists = *operation_type == DestinationOperation::Add;
            self.effects.events.push(Event::DestinationChanged {
                destination,
                exists,
            });
        }
    }
}

/// Reads the content of a `DataArrayResponse`, which lists either XA branches or topics.
fn read_list(structures: &[Structure]) -> Confirmation {
    let mut branches = Vec::new();
    let mut topics = Vec::new();
    for structure in structures {
        match structure {
            Structure::XaTransactionId(id) => branches.push(id.to_core()),
            Structure::Destination(topic) => topics.extend(topic.to_core()),
            _ => {}
        }
    }
    if topics.is_empty() {
        Confirmation::Recovered(branches)
    } else {
        Confirmation::Topics(topics)
    }
}

/// Builds a single-message ack. The caller sets the ack type.
fn single_ack(dispatch: &MessageDispatch, message: &Message) -> MessageAck {
    MessageAck {
        destination: dispatch.destination.clone(),
        consumer_id: dispatch.consumer_id.clone(),
        first_message_id: message.message_id.clone(),
        last_message_id: message.message_id.clone(),
        message_count: 1,
        ..MessageAck::default()
    }
}
