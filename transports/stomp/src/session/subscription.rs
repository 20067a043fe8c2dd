//! Encodes the deliveries of one subscription and tracks them until they are acknowledged.

use std::collections::BTreeMap;

use corriere_core::provider::{Ack, AckKind, Command, Dispatch, Receipt};
use corriere_core::{Destination, MessageId, SubscriptionId, TransactionId};
use corriere_net::{Upstream, abandon_subscription};

/// A subscription's acknowledgement mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// A message is acknowledged when it has been written to the socket.
    Auto,
    /// `ACK` and `NACK` also apply to all earlier messages.
    Client,
    ClientIndividual,
    /// Messages stay in the queue, and acknowledgements have no effect.
    Browse,
}

/// The sequence number and message id of an unacknowledged delivery.
pub(super) type Delivery = (u64, Option<MessageId>);

#[derive(Debug)]
pub(super) struct Subscription {
    pub(super) id: SubscriptionId,
    /// The id that the client chose.
    pub(super) name: String,
    pub(super) destination: Destination,
    pub(super) mode: Mode,
    pub(super) prefetch: u32,
    /// The number of times that the subscription has requested redelivery. See [`Dispatch::epoch`].
    pub(super) epoch: u32,
    unacked: BTreeMap<u64, Option<MessageId>>,
    last_encoded: u64,
    last_reported: u64,
    /// The number of deliveries that were acknowledged in transactions that are still open.
    transacted: usize,
}

impl Subscription {
    pub(super) fn new(
        id: SubscriptionId,
        name: &str,
        destination: Destination,
        mode: Mode,
        prefetch: u32,
    ) -> Self {
        let (name, unacked) = (name.to_owned(), BTreeMap::new());
        Self {
            id,
            name,
            destination,
            mode,
            prefetch,
            epoch: 0,
            unacked,
            last_encoded: 0,
            last_reported: 0,
            transacted: 0,
        }
    }

    /// Records that a message has been encoded into the connection's output buffer. In the client
    /// acknowledgement modes, also tracks the message as unacknowledged.
    pub(super) fn record(&mut self, dispatch: &Dispatch) {
        self.last_encoded = dispatch.number;
        if matches!(self.mode, Mode::Client | Mode::ClientIndividual) {
            self.unacked.insert(dispatch.number, dispatch.message.headers().message_id.clone());
        }
    }

    /// Tells the broker that all encoded deliveries have been written to the socket, so that it can dispatch
    /// more. In `auto` mode, this acknowledges the deliveries.
    pub(super) fn report_written(&mut self, upstream: &Upstream) {
        let Some((first, last)) = self.unreported() else { return };
        self.last_reported = last;
        upstream.submit_oneway(match self.mode {
            Mode::Auto => self.ack((first, last), AckKind::Standard, None),
            Mode::Browse => Command::GrantCredit {
                subscription: self.id,
                credit: u32::try_from(last - first + 1).unwrap_or(1),
            },
            Mode::Client | Mode::ClientIndividual => {
                Command::MarkWritten { subscription: self.id, number: last }
            }
        });
    }

    fn unreported(&self) -> Option<(u64, u64)> {
        (self.last_encoded > self.last_reported).then_some((self.last_reported + 1, self.last_encoded))
    }

    pub(super) fn has_unacked(&self) -> bool {
        !self.unacked.is_empty() || self.transacted > 0
    }

    /// Returns the delivery number of the unacknowledged message `id`.
    pub(super) fn find(&self, id: &MessageId) -> Option<u64> {
        self.unacked.iter().find_map(|(number, it)| (it.as_ref() == Some(id)).then_some(*number))
    }

    /// Removes the deliveries that an `ACK` or `NACK` for delivery `number` covers. Returns `None` if that
    /// delivery is not awaiting an acknowledgement.
    pub(super) fn take(&mut self, number: u64) -> Option<Vec<Delivery>> {
        match self.mode {
            Mode::Browse => Some(Vec::new()),
            Mode::Client if self.unacked.contains_key(&number) => {
                Some(self.unacked.extract_if(..=number, |_, _| true).collect())
            }
            _ => self.unacked.remove_entry(&number).map(|delivery| vec![delivery]),
        }
    }

    /// Makes deliveries unacknowledged again after their transaction was aborted.
    pub(super) fn restore(&mut self, deliveries: Vec<Delivery>) {
        self.unacked.extend(deliveries);
    }

    /// Updates the number of deliveries acknowledged in open transactions, and extends the prefetch window by
    /// that number. Otherwise a transaction could never receive more messages than the prefetch size.
    pub(super) fn update_transacted(&mut self, upstream: &Upstream, update: impl FnOnce(usize) -> usize) {
        self.transacted = update(self.transacted);
        let prefetch = self.prefetch.saturating_add(u32::try_from(self.transacted).unwrap_or(u32::MAX));
        upstream.submit_oneway(Command::SetPrefetch { subscription: self.id, prefetch, extension: Some(0) });
    }

    /// Returns the commands that settle `deliveries`. The caller must submit all of them.
    pub(super) fn settle(
        &mut self,
        deliveries: &[Delivery],
        kind: &AckKind,
        transaction: Option<&TransactionId>,
    ) -> Vec<Command> {
        let mut commands = Vec::with_capacity(1);
        for run in deliveries.chunk_by(|earlier, later| earlier.0 + 1 == later.0) {
            if matches!(kind, AckKind::Redelivered { .. }) {
                // The broker recalls all undelivered messages, but STOMP cannot recall messages from a client.
                commands.push(Command::MarkDelivered { subscription: self.id, number: self.last_encoded });
                self.epoch = self.epoch.wrapping_add(1);
            }
            commands.push(self.ack((run[0].0, run[run.len() - 1].0), kind.clone(), transaction.cloned()));
        }
        commands
    }

    pub(super) fn ack(
        &self,
        (first, last): (u64, u64),
        kind: AckKind,
        transaction: Option<TransactionId>,
    ) -> Command {
        Command::Acknowledge(Ack { subscription: self.id, first, last, kind, transaction })
    }

    /// Closes the subscription and requeues its unacknowledged messages.
    pub(super) fn close(self, upstream: &Upstream) -> Receipt {
        let unacked = match self.mode {
            Mode::Browse => {
                return upstream
                    .submit(Command::CloseSubscription { subscription: self.id, last_delivered: 0 });
            }
            Mode::Auto => self.unreported(),
            Mode::Client | Mode::ClientIndividual => {
                self.unacked.keys().next().map(|first| (*first, self.last_encoded))
            }
        };
        abandon_subscription(upstream.connection(), self.id, unacked)
    }
}
