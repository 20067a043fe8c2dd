//! A session's connection to the broker, and the layout of the state in its mailbox.

use std::num::NonZeroU16;

use bytes::Bytes;
use corriere_broker_net::Upstream;
use corriere_broker_net::driver::{Cost, Driver};
use corriere_core::SubscriptionId;
use corriere_core::provider::{AcceptorCommand, Ack, AckKind, Command, MailboxCommand, Receipt};

/// The consumer of the session's mailbox. Shared subscriptions have higher ids.
pub(crate) const MAILBOX: SubscriptionId = SubscriptionId(1);

/// What to do when a command completes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    /// Nothing, unless it has failed. This is a message that needs no acknowledgement.
    Publish,
    /// Send the response with this number to the client.
    Respond(u64),
    /// Send the `PUBLISH` whose packet id has been stored.
    Recorded(NonZeroU16),
    /// Send `PUBREL` for the message that has been removed.
    Released(NonZeroU16),
    /// Nothing, unless it has failed. This is any other change of the mailbox.
    Update,
}

/// The key of an entry in the mailbox's state. The numbers are stored, so they must not change.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StateKey {
    /// An exactly-once message from the client has been accepted, and awaits `PUBREL`.
    Received(NonZeroU16),
    /// An exactly-once message to the client is under way.
    Sent(NonZeroU16),
    /// The packet ids of the at-least-once messages that were unacknowledged when a connection
    /// ended.
    Unacknowledged,
}

impl StateKey {
    pub(crate) fn number(self) -> u32 {
        match self {
            Self::Received(id) => u32::from(id.get()),
            Self::Sent(id) => 0x1_0000 + u32::from(id.get()),
            Self::Unacknowledged => 0x2_0000,
        }
    }

    pub(crate) fn from_number(number: u32) -> Option<Self> {
        let id = NonZeroU16::new(number as u16);
        match number >> 16 {
            0 => id.map(Self::Received),
            1 => id.map(Self::Sent),
            2 => Some(Self::Unacknowledged),
            _ => None,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) upstream: Upstream,
    pub(crate) driver: Driver<Operation>,
    /// Whether the session can outlive the connection. Otherwise its state need not be stored.
    pub(crate) is_durable: bool,
}

impl Link {
    pub(crate) fn submit(&self, command: MailboxCommand) -> Receipt {
        self.upstream.submit(mailbox_command(command))
    }

    /// Submits a small command, and reports its completion as `operation`.
    pub(crate) fn track(&mut self, operation: Operation, command: MailboxCommand) {
        let receipt = self.submit(command);
        self.driver.track(operation, receipt, Cost::default());
    }

    /// Stores or removes an entry of a durable session, atomically with acknowledging a delivery
    /// from the mailbox.
    pub(crate) fn put(
        &mut self,
        operation: Operation,
        key: StateKey,
        value: Option<Bytes>,
        acknowledges: Option<u64>,
    ) {
        self.track(
            operation,
            MailboxCommand::Put {
                key: key.number(),
                value,
                acknowledges,
            },
        );
    }

    pub(crate) fn settle(
        &self,
        subscription: SubscriptionId,
        first: u64,
        last: u64,
        kind: AckKind,
    ) {
        let ack = Ack {
            subscription,
            first,
            last,
            kind,
            transaction: None,
        };
        self.upstream.submit_oneway(Command::Acknowledge(ack));
    }
}

pub(crate) fn mailbox_command(command: MailboxCommand) -> Command {
    Command::Acceptor(AcceptorCommand::Mailbox(Box::new(command)))
}
