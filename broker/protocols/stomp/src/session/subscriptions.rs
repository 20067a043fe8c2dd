//! The subscriptions of a connection and the messages that are waiting to be written to them.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fmt;

use corriere_broker_net::driver::Writer;
use corriere_broker_net::mapping::excerpt;
use corriere_broker_net::{Inbound, Upstream};
use corriere_core::internal::MessageInternals;
use corriere_core::provider::{AckKind, Command, Dispatch, Event, Receipt};
use corriere_core::{Destination, SubscriptionId};

use super::destinations::Destinations;
use super::subscription::{Delivery, Mode, Subscription, parse_ack_header};
use super::{limit, subscribe};
use crate::codec::{Encoder, Frame, Version};
use crate::error::{Error, Result};
use crate::message;

/// The size at which a batch of `MESSAGE` frames is written to the socket.
const BATCH_BYTES: usize = 64 * 1024;

#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    open: BTreeMap<SubscriptionId, Subscription>,
    by_name: HashMap<String, SubscriptionId>,
    last_id: u64,
    has_closed_any: bool,
    /// The deliveries that have not been encoded yet. `None` marks the end of a browser's messages.
    waiting: VecDeque<(SubscriptionId, Option<Dispatch>)>,
    /// The subscriptions that have `MESSAGE` frames in the socket write that is in progress.
    in_batch: Vec<SubscriptionId>,
}

impl Subscriptions {
    /// Opens a subscription and waits for the broker, so that the `RECEIPT` precedes the first
    /// `MESSAGE`.
    pub(super) async fn subscribe(
        &mut self,
        frame: &Frame<'_>,
        destination: Destination,
        upstream: &Upstream,
    ) -> Result {
        let name = subscribe::name(frame).unwrap_or_default();
        limit::check("subscription", self.open.len(), name)?;
        if self.by_name.contains_key(name) {
            return Err(Error::new(format!(
                "subscription `{}` already exists",
                excerpt(name)
            )));
        }

        self.last_id += 1;
        let id = SubscriptionId(self.last_id);
        let (subscription, command) = subscribe::translate(frame, name, id, destination)?;
        upstream.submit(command).await?;
        if subscription.mode == Mode::Browse {
            upstream.submit_oneway(Command::GrantCredit {
                subscription: id,
                credit: subscription.prefetch,
            });
        }
        self.by_name.insert(name.to_owned(), id);
        self.open.insert(id, subscription);
        Ok(())
    }

    /// Closes a subscription. If the frame names a durable subscription, also deletes that
    /// subscription.
    pub(super) fn unsubscribe(
        &mut self,
        frame: &Frame<'_>,
        upstream: &Upstream,
    ) -> Result<Receipt> {
        let closed = subscribe::name(frame).and_then(|name| {
            let id = self.by_name.remove(name)?;
            let mut subscription = self.open.remove(&id)?;
            self.has_closed_any = true;
            self.waiting.retain(|(it, _)| *it != id);
            // Encoded messages still reach the client, so they must not be requeued in `auto` mode.
            subscription.report_written(upstream);
            Some(subscription.close(upstream, true))
        });
        match (subscribe::durable_name(frame), closed) {
            (Some(name), _) => Ok(upstream.submit(Command::Unsubscribe {
                name: name.into(),
                is_shared: false,
            })),
            (None, Some(closed)) => Ok(closed),
            (None, None) => Err(Error::new(format!(
                "subscription `{}` not found",
                excerpt(frame.require("id")?)
            ))),
        }
    }

    pub(super) fn close_all(&mut self, upstream: &Upstream, is_requested: bool) {
        for subscription in std::mem::take(self).open.into_values() {
            drop(subscription.close(upstream, is_requested));
        }
    }

    pub(super) fn get_mut(&mut self, id: SubscriptionId) -> Option<&mut Subscription> {
        self.open.get_mut(&id)
    }

    pub(super) fn has_unacked(&self) -> bool {
        self.open.values().any(Subscription::has_unacked)
    }

    /// Returns whether an `ACK` or `NACK` frame belongs to a subscription that the client has
    /// closed.
    pub(super) fn has_closed(&self, frame: &Frame<'_>) -> bool {
        // The names of closed subscriptions are not kept, so any unknown name or message counts
        // once there is one.
        let Some(id) = frame.get("id") else {
            return self.has_closed_any
                && match frame.get("subscription") {
                    Some(name) => !self.by_name.contains_key(name),
                    None => frame
                        .get("message-id")
                        .is_some_and(|id| self.locate(id, None).is_none()),
                };
        };
        let Some((prefix, _)) = id.split_once('-') else {
            return false;
        };
        prefix.parse::<u64>().is_ok_and(|id| {
            (1..=self.last_id).contains(&id) && !self.open.contains_key(&SubscriptionId(id))
        })
    }

    /// Removes the deliveries that an `ACK` or `NACK` frame covers, and returns them with their
    /// subscription.
    pub(super) fn take(&mut self, frame: &Frame<'_>) -> Result<(&mut Subscription, Vec<Delivery>)> {
        let id = frame
            .require("id")
            .or_else(|error| frame.get("message-id").ok_or(error))?;
        let taken =
            self.locate(id, frame.get("subscription"))
                .and_then(|(subscription, number)| {
                    let subscription = self.open.get_mut(&subscription)?;
                    let deliveries = subscription.take(number)?;
                    Some((subscription, deliveries))
                });
        taken.ok_or_else(|| {
            Error::new(format!(
                "message `{}` is not awaiting an acknowledgement",
                excerpt(id)
            ))
        })
    }

    /// Returns the subscription and the delivery number that `id` refers to. `id` may be the value
    /// of a message's `ack` header or its message id, because clients confuse the two. If `name` is
    /// given, a message id is looked up only in the subscription with that name.
    fn locate(&self, id: &str, name: Option<&str>) -> Option<(SubscriptionId, u64)> {
        if let Some(delivery) = parse_ack_header(id) {
            return Some(delivery);
        }
        let mut candidates = match name {
            Some(name) => self.by_name.get(name).map(|id| self.open.range(id..=id))?,
            None => self.open.range(..),
        };
        let found = candidates
            .clone()
            .find_map(|(subscription, it)| Some((*subscription, it.find(id)?)));
        found.or_else(|| {
            candidates.find_map(|(id, it)| (it.mode == Mode::Browse).then_some((*id, 0)))
        })
    }

    /// Returns whether an unacknowledged message on this connection has the same preserved id as
    /// `dispatch`.
    fn is_id_in_use(&self, dispatch: &Dispatch) -> bool {
        let Some(id) = &dispatch.message.headers().preserved_id else {
            return false;
        };
        self.open
            .values()
            .any(|subscription| subscription.preserved_ids.contains(id))
    }

    pub(super) fn receive(&mut self, inbound: Inbound) -> Result {
        match inbound {
            Inbound::Dispatch(batch) => {
                let wanted = batch
                    .into_iter()
                    .filter(|it| self.open.contains_key(&it.subscription));
                self.waiting
                    .extend(wanted.map(|dispatch| (dispatch.subscription, Some(dispatch))));
            }
            Inbound::Event(Event::BrowseEnded { subscription })
                if self.open.contains_key(&subscription) =>
            {
                self.waiting.push_back((subscription, None));
            }
            Inbound::Event(Event::PrefetchChanged {
                subscription,
                prefetch,
            }) => {
                self.open
                    .entry(subscription)
                    .and_modify(|it| it.prefetch = prefetch);
            }
            Inbound::Event(
                Event::ConnectionLost { error }
                | Event::CommandFailed { error }
                | Event::SubscriptionEnded { error, .. },
            ) => return Err(error.into()),
            Inbound::Event(_) => {}
        }
        Ok(())
    }

    /// Encodes the next batch of waiting deliveries.
    pub(super) fn encode(
        &mut self,
        encoder: &mut Encoder,
        writer: &mut Writer,
        names: &Destinations,
        upstream: &Upstream,
    ) {
        let (limit, has_ack_header) = (
            encoder.buffer.len() + BATCH_BYTES,
            encoder.version == Version::V1_2,
        );
        while encoder.buffer.len() < limit
            && let Some((id, dispatch)) = self.waiting.pop_front_if(|(_, next)| {
                writer.try_reserve(next.as_ref().map_or(0, |next| next.message.size()))
            })
        {
            // Without an `ack` header, the client acknowledges by message id, and may omit the
            // subscription.
            let is_ambiguous =
                !has_ack_header && dispatch.as_ref().is_some_and(|it| self.is_id_in_use(it));
            let Some(subscription) = self.open.get_mut(&id) else {
                continue;
            };
            let Some(dispatch) = dispatch else {
                encoder
                    .frame("MESSAGE")
                    .header("subscription", &subscription.name)
                    .header("destination", names.name(&subscription.destination))
                    .header("message-id", 0)
                    .header("browser", "end")
                    .finish(b"");
                continue;
            };
            let (headers, number, mode) = (
                dispatch.message.headers(),
                dispatch.number,
                subscription.mode,
            );
            if dispatch.epoch != subscription.epoch {
                continue;
            }
            if mode != Mode::Browse
                && headers
                    .expiration
                    .is_some_and(|time| time <= upstream.now())
            {
                upstream.submit_oneway(subscription.ack((number, number), AckKind::Expired, None));
                continue;
            }
            let message_id = subscription.record(&dispatch, is_ambiguous);
            if self.in_batch.last() != Some(&id) {
                self.in_batch.push(id);
            }
            let ack = fmt::from_fn(|f| write!(f, "{id}-{number}"));
            let original = dispatch.message.previous_destination();
            let frame = encoder
                .frame("MESSAGE")
                .header("subscription", &subscription.name)
                .header(
                    "destination",
                    names.name(
                        headers
                            .destination
                            .as_ref()
                            .unwrap_or(&subscription.destination),
                    ),
                )
                .optional("ack", (has_ack_header && mode != Mode::Auto).then_some(ack))
                .optional(
                    "reply-to",
                    headers.reply_to.as_ref().map(|it| names.name(it)),
                )
                .optional(
                    "original-destination",
                    original.as_ref().map(|it| names.name(it)),
                )
                .optional("message-id", message_id);
            message::encode(frame, &dispatch.message, dispatch.delivery_count);
        }
    }

    pub(super) fn report_written(&mut self, upstream: &Upstream) {
        for id in self.in_batch.drain(..) {
            self.open
                .entry(id)
                .and_modify(|subscription| subscription.report_written(upstream));
        }
    }
}
