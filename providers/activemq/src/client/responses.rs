//! Handles the broker's responses.

use corriere_core::id::SubscriptionId;
use corriere_core::provider::{Confirmation, Confirmer, Event, ProviderError};

use super::dispatch::round_trip_command;
use super::error::{RequestContext, to_provider_error};
use super::outgoing::Outgoing;
use super::state::{PendingAction, PendingRequest, State, TransactedAcks};
use super::subscription::Flow;
use crate::codec::structures::Throwable;

#[derive(Debug)]
pub(super) enum ResponseStatus {
    Done,
    /// The response carries the result of an XA request.
    Value(Confirmation),
    Failed(Option<Throwable>),
}

impl State {
    /// Handles a broker response by completing the pending request whose command id is `command`. A
    /// response that matches no request is ignored.
    pub(super) fn response(&mut self, command: i32, response: ResponseStatus) {
        let Some(PendingRequest {
            confirmer,
            context,
            action,
        }) = self.take_pending(command)
        else {
            return;
        };
        let outcome = match response {
            ResponseStatus::Done => Ok(Confirmation::Done),
            ResponseStatus::Value(value) => Ok(value),
            ResponseStatus::Failed(exception) => {
                Err(to_provider_error(exception, &context, &self.peer.url))
            }
        };
        self.complete(confirmer, action, outcome);
    }

    /// Fails a command that could not be encoded.
    pub(super) fn on_encode_error(&mut self, command: &Outgoing, error: ProviderError) {
        match command.command_id().and_then(|id| self.take_pending(id)) {
            Some(PendingRequest {
                confirmer, action, ..
            }) => self.complete(confirmer, action, Err(error)),
            None => self.effects.events.push(Event::CommandFailed { error }),
        }
    }

    fn complete(
        &mut self,
        confirmer: Option<Confirmer>,
        action: PendingAction,
        result: Result<Confirmation, ProviderError>,
    ) {
        let mut outcome = result.as_ref().map(drop).map_err(Clone::clone);
        let confirmation = match action {
            PendingAction::Branch {
                transaction,
                request,
            } => {
                if let Some(is_committed) = request.is_committed(&result)
                    && let Some(acknowledged) = self.transactions.remove(&transaction)
                {
                    self.finish_transaction(acknowledged, is_committed);
                }
                result.unwrap_or(Confirmation::Done)
            }
            PendingAction::Recovered => result.unwrap_or(Confirmation::Done),
            PendingAction::TopicsListed => match result {
                // An empty array does not show what it is a list of.
                Ok(Confirmation::Recovered(_)) => Confirmation::Topics(Vec::new()),
                result => result.unwrap_or(Confirmation::Done),
            },
            PendingAction::SubscriptionsListed => {
                self.take_listed_subscriptions().unwrap_or_else(|error| {
                    if outcome.is_ok() {
                        outcome = Err(error);
                    }
                    Confirmation::Done
                })
            }
            PendingAction::Confirm(confirmation) => confirmation,
            PendingAction::SendWindowEnded => {
                self.unconfirmed_send_windows -= 1;
                Confirmation::Done
            }
            PendingAction::LetterSent(letter) => {
                return self.on_letter_sent(&letter, confirmer, &outcome);
            }
            PendingAction::SubscriptionOpened(subscription) => {
                self.on_subscription_opened(subscription, confirmer, outcome);
                return;
            }
            PendingAction::WatchStarted if outcome.is_ok() => {
                // This response arrives after the advisories for existing destinations.
                self.request_with(
                    round_trip_command(),
                    confirmer,
                    RequestContext::Other,
                    PendingAction::Confirm(Confirmation::Done),
                );
                return;
            }
            PendingAction::WatchStarted => Confirmation::Done,
            PendingAction::Closed => {
                if self.shuts_down_after_response() {
                    self.has_unconfirmed_send = false;
                    self.shut_down();
                }
                Confirmation::Done
            }
            PendingAction::TransactionEnded {
                acknowledged,
                is_commit,
            } => {
                self.finish_transaction(acknowledged, is_commit && outcome.is_ok());
                Confirmation::Done
            }
            PendingAction::CreditRequestCompleted(subscription) => {
                if let Some(Flow::Pull(pull)) = self.flow(subscription) {
                    pull.on_response();
                    if outcome.is_err() {
                        // Retrying would fail too, so treat the pull as empty.
                        pull.on_empty_dispatch();
                    }
                }
                self.deliver(subscription);
                Confirmation::Done
            }
        };
        match confirmer {
            Some(confirmer) => self
                .effects
                .confirmations
                .push((confirmer, outcome.map(|()| confirmation))),
            None => {
                if let Err(error) = outcome {
                    tracing::warn!(peer = self.peer.url, %error, "broker rejected an asynchronous request");
                }
            }
        }
    }

    /// Handles the response to `ConsumerInfo`. On error, removes the subscription and fails its
    /// pending drain requests.
    fn on_subscription_opened(
        &mut self,
        id: SubscriptionId,
        confirmer: Option<Confirmer>,
        outcome: Result<(), ProviderError>,
    ) {
        let Err(error) = outcome else {
            let opened = confirmer.map(|confirmer| (confirmer, Ok(Confirmation::Done)));
            self.effects.confirmations.extend(opened);
            return;
        };
        let drains = self
            .subscriptions
            .remove(&id)
            .map(|mut subscription| subscription.take_drains());
        let waiters = confirmer.into_iter().chain(drains.into_iter().flatten());
        self.effects
            .confirmations
            .extend(waiters.map(|confirmer| (confirmer, Err(error.clone()))));
    }

    /// Applies a transaction's acks after a commit, or reverts them after a rollback.
    fn finish_transaction(&mut self, acknowledged: Vec<TransactedAcks>, is_committed: bool) {
        for TransactedAcks {
            subscription: id,
            arrivals,
        } in acknowledged
        {
            let Some(subscription) = self.subscriptions.get_mut(&id) else {
                continue;
            };
            if is_committed {
                subscription.on_commit(&arrivals);
            } else {
                subscription.on_rollback(&arrivals);
            }
            self.refresh_subscription(id);
            self.remove_if_done(id);
        }
    }

    fn flow(&mut self, subscription: SubscriptionId) -> Option<&mut Flow> {
        self.subscriptions
            .get_mut(&subscription)
            .map(|subscription| &mut subscription.flow)
    }
}
