//! Translates delivery numbers, epochs and credit between the application and the current link (the
//! connection to the current broker).
//!
//! Each link numbers its deliveries from 1. The application sees these numbers plus an offset,
//! which is the highest number that it saw before the last reconnect. A number up to the offset
//! therefore identifies a *stale* delivery, which can no longer be acknowledged.

use std::collections::HashMap;

use crate::id::SubscriptionId;
use crate::provider::{Ack, AckKind, Command, Credit, Dispatch, Event, Subscribe};

#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    open: HashMap<SubscriptionId, Subscription>,
    offset: u64,
    highest_number: u64,
}

#[derive(Debug)]
struct Subscription {
    /// The flow control settings, including changes since the subscription was opened.
    flow: Credit,
    /// The credit granted with `Command::GrantCredit` that the broker has not used yet.
    credit: u32,
    /// Whether the broker keeps the subscription's messages when the link fails.
    survives_link: bool,
    /// The subscription's current [epoch](Dispatch::epoch), as the application sees it.
    epoch: u32,
    /// The value of `epoch` at the last reconnect.
    ///
    /// The broker's epochs restart at 0 after a reconnect, so this offset is added to the epoch of
    /// each dispatch.
    epoch_offset: u32,
}

/// The result of mapping an acknowledgement's delivery numbers to those of the current broker
/// connection.
pub(super) struct AckTranslation {
    /// Whether the acknowledgement must be sent to the current broker.
    pub(super) is_relevant: bool,
    /// Whether the acknowledgement covers messages received before the reconnect, which the broker
    /// will redeliver.
    pub(super) is_incomplete: bool,
}

impl Subscriptions {
    /// Updates the subscription state for `command`.
    ///
    /// If the command carries a delivery number, translates it to the numbering of the current
    /// broker connection.
    pub(super) fn on_command(&mut self, command: &mut Command) {
        match command {
            Command::OpenSubscription(subscribe) => {
                let Subscribe {
                    subscription,
                    destination,
                    credit: flow,
                    ..
                } = &**subscribe;
                let survives_link = subscribe.kind.name().is_some()
                    || !(destination.is_topic() || destination.is_temporary());
                let new = Subscription {
                    flow: *flow,
                    credit: 0,
                    survives_link,
                    epoch: 0,
                    epoch_offset: 0,
                };
                self.open.insert(*subscription, new);
            }
            Command::CloseSubscription {
                last_delivered: number,
                ..
            }
            | Command::MarkDelivered { number, .. } => {
                *number = number.saturating_sub(self.offset);
            }
            Command::GrantCredit {
                subscription,
                credit,
            } => {
                self.open
                    .entry(*subscription)
                    .and_modify(|open| open.credit = open.credit.saturating_add(*credit));
            }
            Command::Drain { subscription } => {
                self.open
                    .entry(*subscription)
                    .and_modify(|open| open.credit = 0);
            }
            Command::SetPrefetch {
                subscription,
                prefetch,
                extension,
            } => {
                if let Some(open) = self
                    .open
                    .get_mut(subscription)
                    .filter(|open| open.flow != Credit::Explicit)
                {
                    open.flow = Credit::Window {
                        prefetch: *prefetch,
                        extension: *extension,
                    };
                }
            }
            _ => {}
        }
    }

    /// Converts the range of `ack` to the delivery numbers of the current broker connection.
    ///
    /// Deliveries from before the last reconnect are dropped from the range.
    pub(super) fn translate(&mut self, ack: &mut Ack) -> AckTranslation {
        let open = self.open.get_mut(&ack.subscription);
        let is_release = matches!(ack.kind, AckKind::Redelivered { .. });
        let is_incomplete = ack.first <= self.offset
            && !is_release
            && open.as_ref().is_none_or(|open| open.survives_link);

        ack.first = ack.first.saturating_sub(self.offset);
        ack.last = ack.last.saturating_sub(self.offset);

        // A consumer discards its prefetched messages whenever it releases a delivery, even if the
        // delivery is stale. The broker must then dispatch the discarded messages again.
        if let Some(open) = open.filter(|_| is_release) {
            open.epoch = open.epoch.wrapping_add(1);
            return AckTranslation {
                is_relevant: true,
                is_incomplete,
            };
        }
        AckTranslation {
            is_relevant: ack.last > 0,
            is_incomplete,
        }
    }

    pub(super) fn on_delivery(&mut self, dispatch: &mut Dispatch) {
        dispatch.number += self.offset;
        self.highest_number = self.highest_number.max(dispatch.number);
        if let Some(open) = self.open.get_mut(&dispatch.subscription) {
            dispatch.epoch = dispatch.epoch.wrapping_add(open.epoch_offset);
            open.credit = open
                .credit
                .saturating_sub((dispatch.epoch == open.epoch).into());
        }
    }

    pub(super) fn on_revoked(&self, numbers: &mut [u64]) {
        for number in numbers {
            *number += self.offset;
        }
    }

    pub(super) fn remove(&mut self, subscription: SubscriptionId) {
        self.open.remove(&subscription);
    }

    /// Marks all deliveries as stale, and names the subscriptions that must discard their
    /// prefetched messages.
    ///
    /// Pull consumers are excluded: a `receive` call has already spent its credit on the buffered
    /// message, so it would not get a replacement.
    pub(super) fn interrupt(&mut self) -> Event {
        self.offset = self.highest_number;
        let requeued = self
            .open
            .iter()
            .filter(|(_, open)| open.survives_link && open.flow != Credit::Explicit);
        Event::Interrupted {
            requeued: requeued.map(|(id, _)| *id).collect(),
            last_number: self.offset,
        }
    }

    /// Updates a `Subscribe` command with the subscription's current credit setting, so that the
    /// command can be replayed after a reconnect.
    ///
    /// Also returns a `GrantCredit` command if the subscription has unused credit.
    pub(super) fn restore(&mut self, subscribe: &mut Subscribe) -> Option<Command> {
        let open = self.open.get_mut(&subscribe.subscription)?;
        open.epoch_offset = open.epoch;
        subscribe.is_default_credit &= subscribe.credit == open.flow;
        subscribe.credit = open.flow;
        (open.credit > 0).then_some(Command::GrantCredit {
            subscription: subscribe.subscription,
            credit: open.credit,
        })
    }
}
