//! Settles deliveries with the outcome that the client reports, such as `accepted` or `released`
//! (AMQP 1.0, section 3.4).

use std::collections::BTreeMap;

use corriere_core::provider::{AcceptorCommand, Ack, AckKind, Cause, Command};
use fe2o3_amqp_types::definitions::Role;
use fe2o3_amqp_types::messaging::{DeliveryState, Modified, Outcome, Rejected};
use fe2o3_amqp_types::performatives::Disposition;

use crate::connection::operation::Operation;
use crate::connection::session::Delivery;
use crate::connection::state::Connection;
use crate::connection::terminus::check_outcome;
use crate::connection::transactions::TransactionNumber;
use crate::error::Result;

/// The maximum length of the reason that a client gives for rejecting a message. Longer reasons are
/// truncated, because the reason is stored with each dead letter.
const MAX_REASON_BYTES: usize = 1_024;

impl Connection {
    pub(in crate::connection) fn on_disposition(
        &mut self,
        channel: u16,
        disposition: Disposition,
    ) -> Result<()> {
        let Disposition {
            role,
            mut first,
            last,
            settled,
            state,
            ..
        } = disposition;
        let (outcome, transaction) = match state {
            Some(DeliveryState::TransactionalState(state)) => {
                (state.outcome, Some(TransactionNumber::parse(&state.txn_id)))
            }
            Some(DeliveryState::Accepted(outcome)) => (Some(Outcome::Accepted(outcome)), None),
            Some(DeliveryState::Rejected(outcome)) => (Some(Outcome::Rejected(outcome)), None),
            Some(DeliveryState::Released(outcome)) => (Some(Outcome::Released(outcome)), None),
            Some(DeliveryState::Modified(outcome)) => (Some(Outcome::Modified(outcome)), None),
            Some(DeliveryState::Received(_) | DeliveryState::Declared(_)) | None => (None, None),
        };

        // The broker settles the client's messages first, so the client's state of them is
        // irrelevant.
        if role == Role::Sender || (outcome.is_none() && !settled) {
            return Ok(());
        }

        let (unsupported, mut failed_links) =
            (check_outcome(outcome.as_ref()).err(), BTreeMap::new());
        let (last, outcome) = (last.unwrap_or(first), outcome.map(remove_unused_fields));
        loop {
            let session = self.sessions.get(channel)?;
            let Some(mut delivery) = session.first_unsettled(first, last) else {
                break;
            };
            if let Some(error) = &unsupported {
                failed_links.insert(delivery.subscription, (delivery.link, error));
            }
            delivery.is_settled |= settled;
            if delivery.is_transacted {
                session.unsettled.insert(delivery.id, delivery);
            } else if let (Some(number), Some(outcome)) = (transaction, &outcome) {
                self.transactions
                    .get(number)?
                    .outcomes
                    .push((delivery, outcome.clone()));
                session.unsettled.insert(
                    delivery.id,
                    Delivery {
                        is_transacted: true,
                        ..delivery
                    },
                );
                if matches!(outcome, Outcome::Accepted(_)) {
                    self.acks.add(
                        &self.upstream,
                        delivery.subscription,
                        delivery.number,
                        Some(number.id()),
                    );
                }
            } else {
                session.unsettled.remove(&delivery.id);
                self.apply_outcome(delivery, outcome.clone())?;
            }
            if delivery.id == last {
                break;
            }
            first = delivery.id.wrapping_add(1);
        }

        // The rest of the outcome is applied first, so that a failing message still reaches its
        // redelivery limit.
        failed_links
            .into_values()
            .try_for_each(|(link, error)| self.fail_link(link, error.clone()))
    }

    pub(super) fn apply_outcome(
        &mut self,
        delivery: Delivery,
        outcome: Option<Outcome>,
    ) -> Result<()> {
        let Some(consumer) = self.consumers.get(&delivery.subscription) else {
            return Ok(());
        };
        let failed = Modified {
            delivery_failed: Some(true),
            undeliverable_here: None,
            message_annotations: None,
        };
        let outcome = outcome
            .or_else(|| consumer.default_outcome.clone().map(remove_unused_fields))
            .unwrap_or(Outcome::Modified(failed));
        if consumer.is_browser {
            return self.confirm_outcome(delivery, outcome);
        }
        if !delivery.is_settled {
            let receipt = self.upstream.submit(command_for(delivery, &outcome));
            return self.track(Operation::Settle(delivery, outcome), receipt);
        }

        match outcome {
            Outcome::Accepted(_) => {
                self.acks
                    .add(&self.upstream, delivery.subscription, delivery.number, None);
            }
            _ => self.upstream.submit_oneway(command_for(delivery, &outcome)),
        }
        Ok(())
    }

    /// Notifies the client that the outcome it sent for `delivery` has taken effect. Does nothing
    /// if the client has already settled the delivery.
    pub(super) fn confirm_outcome(&mut self, delivery: Delivery, outcome: Outcome) -> Result<()> {
        if delivery.is_settled || !self.consumers.contains_key(&delivery.subscription) {
            return Ok(());
        }
        let state = Some(outcome.into());
        let disposition = Disposition {
            role: Role::Sender,
            first: delivery.id,
            last: None,
            settled: true,
            state,
            batchable: false,
        };
        self.output
            .performative(delivery.link.channel, &disposition)
    }
}

/// Removes unused fields from an outcome and truncates its error text. This limits memory use,
/// because one disposition can apply the outcome to many deliveries.
fn remove_unused_fields(mut outcome: Outcome) -> Outcome {
    match &mut outcome {
        Outcome::Modified(modified) => modified.message_annotations = None,
        Outcome::Rejected(Rejected { error: Some(error) }) => {
            error.info = None;
            if let Some(reason) = &mut error.description {
                reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
            }
        }
        _ => {}
    }
    outcome
}

fn command_for(
    Delivery {
        subscription,
        number,
        ..
    }: Delivery,
    outcome: &Outcome,
) -> Command {
    let acknowledge = |kind| {
        Command::Acknowledge(Ack {
            subscription,
            first: number,
            last: number,
            kind,
            transaction: None,
        })
    };
    let dead_letter = |reason: &str| {
        acknowledge(AckKind::Poison {
            cause: Cause::failure(reason),
        })
    };
    let requeue = |failure| {
        Command::Acceptor(AcceptorCommand::Requeue {
            subscription,
            number,
            failure,
        })
    };
    match outcome {
        Outcome::Accepted(_) => acknowledge(AckKind::Individual),
        Outcome::Rejected(Rejected { error }) => {
            let reason = error
                .as_ref()
                .and_then(|error| error.description.as_deref());
            dead_letter(reason.unwrap_or("the consumer rejected the message"))
        }
        Outcome::Modified(Modified {
            undeliverable_here: Some(true),
            ..
        }) => dead_letter("the consumer marked the message as undeliverable"),
        Outcome::Modified(Modified {
            delivery_failed: Some(true),
            ..
        }) => requeue(Some(Cause::failure(
            "the consumer failed to process the message",
        ))),
        Outcome::Modified(_) | Outcome::Released(_) | Outcome::Declared(_) => requeue(None),
    }
}
