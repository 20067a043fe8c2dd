//! Encodes the deliveries of one subscription and tracks them until they are acknowledged.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Display;
use std::sync::Arc;

use corriere_broker_net::{Upstream, abandon_subscription, release_subscription};
use corriere_core::provider::{AcceptorCommand, Ack, AckKind, Command, Dispatch, Receipt};
use corriere_core::{Destination, MessageId, SubscriptionId, TransactionId};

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

/// The sequence number and `message-id` header of an unacknowledged delivery.
pub(super) type Delivery = (u64, Option<HeaderId>);

/// The value of a delivery's `message-id` header.
#[derive(Debug)]
pub(super) enum HeaderId {
    Send(MessageId),
    Preserved(Arc<str>),
}

/// Returns a test of whether a `message-id` header is `text`.
pub(super) fn has_message_id(text: &str) -> impl Fn(&HeaderId) -> bool {
    let parts = text
        .rsplit_once(':')
        .and_then(|(producer, number)| Some((producer, number.parse::<u64>().ok()?)));
    move |id: &HeaderId| match id {
        HeaderId::Send(id) => parts == Some((&*id.producer, id.sequence)),
        HeaderId::Preserved(id) => **id == *text,
    }
}

/// Returns the subscription and the delivery number in the value of an `ack` header.
pub(super) fn parse_ack_header(text: &str) -> Option<(SubscriptionId, u64)> {
    let (subscription, number) = text.split_once('-')?;
    Some((
        SubscriptionId(subscription.parse().ok()?),
        number.parse().ok()?,
    ))
}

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
    unacked: BTreeMap<u64, Option<HeaderId>>,
    /// The preserved ids that the client can still name in an `ACK` or `NACK`.
    pub(super) preserved_ids: HashSet<Arc<str>>,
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
            preserved_ids: HashSet::new(),
            last_encoded: 0,
            last_reported: 0,
            transacted: 0,
        }
    }

    /// Records that a message has been encoded into the connection's output buffer. In the client
    /// acknowledgement modes, also tracks the message as unacknowledged. Returns its `message-id`
    /// header.
    ///
    /// If the preserved id `is_ambiguous` in an acknowledgement, the header is the id of the send.
    pub(super) fn record<'a>(
        &mut self,
        dispatch: &'a Dispatch,
        is_ambiguous: bool,
    ) -> Option<&'a (dyn Display + Sync)> {
        self.last_encoded = dispatch.number;
        let headers = dispatch.message.headers();
        if matches!(self.mode, Mode::Auto | Mode::Browse) {
            return headers.display_id();
        }
        if let Some(id) = &headers.preserved_id
            && !is_ambiguous
        {
            self.preserved_ids.insert(Arc::clone(id));
            self.unacked
                .insert(dispatch.number, Some(HeaderId::Preserved(Arc::clone(id))));
            return Some(id);
        }
        self.unacked.insert(
            dispatch.number,
            headers.message_id.clone().map(HeaderId::Send),
        );
        Some(headers.message_id.as_ref()?)
    }

    /// Frees the message ids of deliveries that have been settled for good.
    pub(super) fn forget(&mut self, deliveries: &[Delivery]) {
        for (_, id) in deliveries {
            if let Some(HeaderId::Preserved(id)) = id {
                self.preserved_ids.remove(id);
            }
        }
    }

    /// Tells the broker that all encoded deliveries have been written to the socket, so that it can
    /// dispatch more. In `auto` mode, this acknowledges the deliveries.
    pub(super) fn report_written(&mut self, upstream: &Upstream) {
        let Some((first, last)) = self.unreported() else {
            return;
        };
        self.last_reported = last;
        upstream.submit_oneway(match self.mode {
            Mode::Auto => self.ack((first, last), AckKind::Standard, None),
            Mode::Browse => Command::GrantCredit {
                subscription: self.id,
                credit: u32::try_from(last - first + 1).unwrap_or(1),
            },
            Mode::Client | Mode::ClientIndividual => {
                Command::Acceptor(AcceptorCommand::MarkWritten {
                    subscription: self.id,
                    number: last,
                })
            }
        });
    }

    fn unreported(&self) -> Option<(u64, u64)> {
        (self.last_encoded > self.last_reported)
            .then_some((self.last_reported + 1, self.last_encoded))
    }

    pub(super) fn has_unacked(&self) -> bool {
        !self.unacked.is_empty() || self.transacted > 0
    }

    /// Returns the number of the oldest unacknowledged delivery whose `message-id` header is
    /// `text`.
    pub(super) fn find(&self, text: &str) -> Option<u64> {
        let is_match = has_message_id(text);
        self.unacked
            .iter()
            .find(|(_, id)| id.as_ref().is_some_and(&is_match))
            .map(|(number, _)| *number)
    }

    /// Removes the deliveries that an `ACK` or `NACK` for delivery `number` covers. Returns `None`
    /// if that delivery is not awaiting an acknowledgement.
    pub(super) fn take(&mut self, number: u64) -> Option<Vec<Delivery>> {
        match self.mode {
            Mode::Browse => Some(Vec::new()),
            Mode::Client if self.unacked.contains_key(&number) => {
                Some(self.unacked.extract_if(..=number, |_, _| true).collect())
            }
            _ => self
                .unacked
                .remove_entry(&number)
                .map(|delivery| vec![delivery]),
        }
    }

    /// Makes deliveries unacknowledged again after their transaction was aborted.
    pub(super) fn restore(&mut self, deliveries: Vec<Delivery>) {
        self.unacked.extend(deliveries);
    }

    /// Updates the number of deliveries acknowledged in open transactions, and extends the prefetch
    /// window by that number. Otherwise a transaction could never receive more messages than the
    /// prefetch size.
    pub(super) fn update_transacted(
        &mut self,
        upstream: &Upstream,
        update: impl FnOnce(usize) -> usize,
    ) {
        self.transacted = update(self.transacted);
        let prefetch = self
            .prefetch
            .saturating_add(u32::try_from(self.transacted).unwrap_or(u32::MAX));
        upstream.submit_oneway(Command::SetPrefetch {
            subscription: self.id,
            prefetch,
            extension: Some(0),
        });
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
                // The broker recalls all undelivered messages, but STOMP cannot recall messages
                // from a client.
                commands.push(Command::MarkDelivered {
                    subscription: self.id,
                    number: self.last_encoded,
                });
                self.epoch = self.epoch.wrapping_add(1);
            }
            commands.push(self.ack(
                (run[0].0, run[run.len() - 1].0),
                kind.clone(),
                transaction.cloned(),
            ));
        }
        commands
    }

    pub(super) fn ack(
        &self,
        (first, last): (u64, u64),
        kind: AckKind,
        transaction: Option<TransactionId>,
    ) -> Command {
        Command::Acknowledge(Ack {
            subscription: self.id,
            first,
            last,
            kind,
            transaction,
        })
    }

    /// Closes the subscription and requeues its unacknowledged messages. They are flagged as
    /// redelivered, because STOMP does not tell which of them the application saw. Unless the
    /// client requested the close, the oldest one also counts as a failed attempt.
    pub(super) fn close(self, upstream: &Upstream, is_requested: bool) -> Receipt {
        let unacked = match self.mode {
            Mode::Browse => {
                return upstream.submit(Command::CloseSubscription {
                    subscription: self.id,
                    last_delivered: 0,
                });
            }
            Mode::Auto => self.unreported(),
            Mode::Client | Mode::ClientIndividual => self
                .unacked
                .keys()
                .next()
                .map(|first| (*first, self.last_encoded)),
        };
        if is_requested {
            release_subscription(upstream.connection(), self.id, unacked)
        } else {
            abandon_subscription(upstream.connection(), self.id, unacked)
        }
    }
}
