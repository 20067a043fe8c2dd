//! Translates a connected client's STOMP frames into provider SPI commands.

mod destinations;
mod limit;
mod subscribe;
mod subscription;
mod subscriptions;

use std::collections::HashMap;

use corriere_broker_net::driver::{Cost, Writer};
use corriere_broker_net::mapping::excerpt;
use corriere_broker_net::{Inbound, Network, Upstream};
use corriere_core::provider::{
    AcceptorCommand, AckKind, Cause, Command, ProviderError, Receipt, SendMessage,
};
use corriere_core::{Message, SubscriptionId, TransactionId};

use self::destinations::Destinations;
use self::subscription::{Delivery, Mode, has_message_id, parse_ack_header};
use self::subscriptions::Subscriptions;
use crate::codec::{Encoder, Frame, Version};
use crate::error::{Error, Result};
use crate::message;

/// A `SEND` frame that is ready to be submitted.
#[derive(Debug)]
pub(crate) struct PreparedSend {
    pub(crate) message: Message,
    pub(crate) transaction: Option<TransactionId>,
    /// The frame's `receipt` header.
    pub(crate) receipt: Option<String>,
    pub(crate) cost: Cost,
}

#[derive(Debug)]
pub(crate) struct Session {
    upstream: Upstream,
    network: Network,
    version: Version,
    /// Whether the client has sent `DISCONNECT`.
    has_disconnected: bool,
    destinations: Destinations,
    subscriptions: Subscriptions,
    transactions: HashMap<String, Transaction>,
    last_transaction: u64,
}

#[derive(Debug)]
struct Transaction {
    id: TransactionId,
    settlements: Vec<Settlement>,
    /// Why a part of the transaction was refused. It then cannot commit.
    failure: Option<String>,
}

impl Transaction {
    /// Returns whether the transaction already settles the delivery whose `ack` or `message-id`
    /// header is `id`.
    fn settles(&self, id: &str) -> bool {
        let (delivery, is_match) = (parse_ack_header(id), has_message_id(id));
        self.settlements.iter().any(|settlement| {
            settlement.deliveries.iter().any(|(number, header)| {
                delivery == Some((settlement.subscription, *number))
                    || header.as_ref().is_some_and(&is_match)
            })
        })
    }
}

/// An `ACK` or `NACK` in an open transaction.
#[derive(Debug)]
struct Settlement {
    subscription: SubscriptionId,
    deliveries: Vec<Delivery>,
    /// The ack kind to submit for a `NACK`, or `None` for an `ACK`. A `NACK` is deferred until the
    /// commit, because the broker cannot roll it back.
    nack: Option<AckKind>,
}

impl Session {
    pub(crate) fn new(upstream: Upstream, network: Network, version: Version) -> Self {
        Self {
            upstream,
            network,
            version,
            has_disconnected: false,
            destinations: Destinations::default(),
            subscriptions: Subscriptions::default(),
            transactions: HashMap::new(),
            last_transaction: 0,
        }
    }

    /// Submits the commands for a frame other than `SEND`. Returns the receipt that confirms the
    /// frame, or `None` if there is no outcome to wait for.
    pub(crate) async fn handle(&mut self, frame: &Frame<'_>) -> Result<Option<Receipt>> {
        match frame.command {
            "ACK" => self.acknowledge(frame, None),
            "NACK" => {
                let cause = Cause::failure("the STOMP client sent NACK");
                let requeue = frame.flag("requeue")?;
                let kind = if requeue {
                    AckKind::Redelivered { delay: None, cause }
                } else {
                    AckKind::Poison { cause }
                };
                self.acknowledge(frame, Some(kind))
            }
            "SUBSCRIBE" => {
                if self.version != Version::V1_0 {
                    frame.require("id")?;
                }
                let destination = self
                    .destinations
                    .source(frame.require("destination")?, &self.upstream)
                    .await?;
                self.subscriptions
                    .subscribe(frame, destination, &self.upstream)
                    .await
                    .map(|()| None)
            }
            "UNSUBSCRIBE" => self
                .subscriptions
                .unsubscribe(frame, &self.upstream)
                .map(Some),
            "BEGIN" => self.begin(frame.require("transaction")?).map(Some),
            "COMMIT" | "ABORT" => self
                .end(frame.require("transaction")?, frame.command == "COMMIT")
                .map(Some),
            "CONNECT" | "STOMP" => Err(Error::new("the client is already connected")),
            other => Err(Error::new(format!("unknown command `{other}`"))),
        }
    }

    /// Converts a `SEND` frame, and resolves its destinations.
    pub(crate) async fn prepare_send(&mut self, frame: &Frame<'_>) -> Result<PreparedSend> {
        let transaction = find_transaction(&mut self.transactions, frame)?.map(|it| it.id.clone());
        let mut message = message::decode(frame)?;
        let headers = message.headers_mut();
        headers.destination = Some(
            self.destinations
                .target(frame.require("destination")?, &self.upstream)
                .await?,
        );
        if let Some(name) = frame.get("reply-to").filter(|name| !name.is_empty()) {
            headers.reply_to = Some(self.destinations.target(name, &self.upstream).await?);
        }

        // A timeout would lose the message, unless the client waits for a receipt or a commit.
        let receipt = frame.get("receipt").map(str::to_owned);
        let cost = Cost {
            bytes: message.size() + receipt.as_ref().map_or(0, String::len),
            is_async_send: receipt.is_none(),
            has_no_timeout: !message::is_confirmed(frame),
        };
        Ok(PreparedSend {
            message,
            transaction,
            receipt,
            cost,
        })
    }

    /// Submits a message to the broker.
    pub(crate) fn send(
        &mut self,
        message: Message,
        transaction: Option<TransactionId>,
        has_no_timeout: bool,
    ) -> Receipt {
        let timeout = has_no_timeout.then_some(SendMessage::NO_TIMEOUT);
        self.upstream.send(message, transaction, timeout)
    }

    /// Keeps the transaction of a refused frame from committing, if it would otherwise be
    /// incomplete.
    pub(crate) fn fail_transaction(&mut self, frame: &Frame<'_>, error: &Error) {
        let Ok(Some(transaction)) = find_transaction(&mut self.transactions, frame) else {
            return;
        };
        let is_missed = match frame.command {
            "SEND" => true,
            // A repetition is harmless, and so is a cumulative acknowledgement that comes out of
            // order.
            "ACK" | "NACK" => !frame
                .get("id")
                .or(frame.get("message-id"))
                .is_some_and(|id| transaction.settles(id)),
            _ => false,
        };
        if is_missed {
            transaction
                .failure
                .get_or_insert_with(|| excerpt(&error.message));
        }
    }

    /// Returns the deliveries that stay unsettled if the transaction of `frame` fails to commit.
    pub(crate) fn deliveries_at_stake(&self, frame: &Frame<'_>) -> Vec<(SubscriptionId, u64)> {
        let Some(transaction) = frame
            .get("transaction")
            .and_then(|name| self.transactions.get(name))
        else {
            return Vec::new();
        };
        // A `NACK` precedes the commit, unless that is known to fail.
        let undone = transaction
            .settlements
            .iter()
            .filter(|it| it.nack.is_none() || transaction.failure.is_some());
        undone
            .flat_map(|it| {
                it.deliveries
                    .iter()
                    .map(|(number, _)| (it.subscription, *number))
            })
            .collect()
    }

    /// Redelivers the messages of a failed commit. The client regards them as settled, so they
    /// would stall.
    pub(crate) fn redeliver(&mut self, deliveries: &[(SubscriptionId, u64)], cause: &Cause) {
        for &(subscription, number) in deliveries {
            // The broker has already requeued the messages of a closed subscription.
            if self.subscriptions.get_mut(subscription).is_some() {
                let requeue = AcceptorCommand::Requeue {
                    subscription,
                    number,
                    failure: Some(cause.clone()),
                };
                self.upstream.submit_oneway(Command::Acceptor(requeue));
            }
        }
    }

    fn acknowledge(&mut self, frame: &Frame<'_>, nack: Option<AckKind>) -> Result<Option<Receipt>> {
        let transaction = find_transaction(&mut self.transactions, frame)?;
        // A `MESSAGE` can cross the client's `UNSUBSCRIBE`, which has requeued it. A receipt or a
        // commit would claim that the message is settled, so those frames still fail.
        if transaction.is_none()
            && frame.get("receipt").is_none()
            && self.subscriptions.has_closed(frame)
        {
            self.network.count_late_acknowledgement();
            return Ok(None);
        }

        let (subscription, deliveries) = self.subscriptions.take(frame)?;
        let ack = match subscription.mode {
            Mode::Browse => return Ok(None),
            Mode::ClientIndividual => AckKind::Individual,
            Mode::Auto | Mode::Client => AckKind::Standard,
        };
        let commands = match (&transaction, &nack) {
            (None, _) => subscription.settle(&deliveries, nack.as_ref().unwrap_or(&ack), None),
            (Some(transaction), None) => {
                subscription.settle(&deliveries, &ack, Some(&transaction.id))
            }
            (Some(_), Some(_)) => Vec::new(),
        };
        let mut outcome = None;
        for command in commands {
            match frame.get("receipt") {
                Some(_) => outcome = Some(self.upstream.submit(command)),
                None => self.upstream.submit_oneway(command),
            }
        }

        if let Some(transaction) = transaction {
            subscription.update_transacted(&self.upstream, |count| count + deliveries.len());
            transaction.settlements.push(Settlement {
                subscription: subscription.id,
                deliveries,
                nack,
            });
        } else {
            subscription.forget(&deliveries);
        }
        Ok(outcome)
    }

    fn begin(&mut self, name: &str) -> Result<Receipt> {
        limit::check("transaction", self.transactions.len(), name)?;
        if self.transactions.contains_key(name) {
            return Err(Error::new(format!(
                "transaction `{}` has already begun",
                excerpt(name)
            )));
        }
        self.last_transaction += 1;
        let id = TransactionId::Local(self.last_transaction);
        let transaction = Transaction {
            id: id.clone(),
            settlements: Vec::new(),
            failure: None,
        };
        self.transactions.insert(name.to_owned(), transaction);
        Ok(self.upstream.submit(Command::Begin { transaction: id }))
    }

    /// Commits or aborts a transaction. As in ActiveMQ, an abort does not redeliver messages: the
    /// client keeps them and can acknowledge them again.
    fn end(&mut self, name: &str, is_commit: bool) -> Result<Receipt> {
        let Transaction {
            id,
            settlements,
            failure,
        } = self
            .transactions
            .remove(name)
            .ok_or_else(|| unknown_transaction(name))?;
        let mut nacks = Vec::new();
        for Settlement {
            subscription,
            deliveries,
            nack,
        } in settlements
        {
            let Some(subscription) = self.subscriptions.get_mut(subscription) else {
                continue;
            };
            // The window must shrink before the commit frees it.
            subscription.update_transacted(&self.upstream, |count| count - deliveries.len());
            if !is_commit {
                subscription.restore(deliveries);
                continue;
            }
            subscription.forget(&deliveries);
            if let Some(kind) = nack
                && failure.is_none()
            {
                nacks.extend(subscription.settle(&deliveries, &kind, None));
            }
        }

        nacks
            .into_iter()
            .for_each(|command| self.upstream.submit_oneway(command));
        if is_commit && let Some(reason) = failure {
            self.upstream.submit_oneway(Command::Rollback {
                transaction: id,
                cause: None,
            });
            let error = ProviderError::RolledBack {
                transaction: excerpt(name),
                reason,
                is_full: false,
                is_partial_send: false,
            };
            return Ok(Receipt::ready(Err(error)));
        }

        Ok(self.upstream.submit(if is_commit {
            Command::Commit {
                transaction: id,
                one_phase: true,
            }
        } else {
            Command::Rollback {
                transaction: id,
                cause: None,
            }
        }))
    }

    /// Passes a delivery or event from the broker to the session's subscriptions.
    pub(crate) fn receive(&mut self, inbound: Inbound) -> Result {
        self.subscriptions.receive(inbound)
    }

    /// Encodes a batch of deliveries. The caller must call `report_written` after writing the
    /// batch.
    pub(crate) fn encode_deliveries(&mut self, encoder: &mut Encoder, writer: &mut Writer) {
        self.subscriptions
            .encode(encoder, writer, &self.destinations, &self.upstream);
    }

    pub(crate) fn report_written(&mut self) {
        self.subscriptions.report_written(&self.upstream);
    }

    pub(crate) fn has_unacked(&self) -> bool {
        self.subscriptions.has_unacked()
    }

    /// Aborts the open transactions. Call this before `close`, which blocked sends can delay, so
    /// that the transactions' messages are released promptly.
    pub(crate) fn abort_transactions(&mut self) {
        while let Some(name) = self.transactions.keys().next().cloned() {
            drop(self.end(&name, false));
        }
    }

    pub(crate) fn record_disconnect(&mut self) {
        self.has_disconnected = true;
    }

    pub(crate) fn close_subscriptions(&mut self) {
        self.subscriptions
            .close_all(&self.upstream, self.has_disconnected);
    }

    /// Closes the provider connection, which rolls back the open transactions.
    pub(crate) fn close(&self) -> Receipt {
        self.upstream.submit(Command::Close)
    }
}

impl Drop for Session {
    /// Closes the subscriptions, so that their unacknowledged messages are flagged as redelivered
    /// even if the connection's task is cancelled at shutdown.
    fn drop(&mut self) {
        self.close_subscriptions();
    }
}

fn find_transaction<'a>(
    transactions: &'a mut HashMap<String, Transaction>,
    frame: &Frame<'_>,
) -> Result<Option<&'a mut Transaction>> {
    frame
        .get("transaction")
        .map(|name| {
            transactions
                .get_mut(name)
                .ok_or_else(|| unknown_transaction(name))
        })
        .transpose()
}

fn unknown_transaction(name: &str) -> Error {
    Error::new(format!(
        "transaction `{}` not found; send BEGIN first",
        excerpt(name)
    ))
}
