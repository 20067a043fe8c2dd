//! Sessions: their links, transfer windows and unsettled deliveries (AMQP 1.0, section 2.5).
//!
//! The broker never begins a session or attaches a link, so it reuses the client's channel and
//! handle numbers.

use std::collections::{BTreeMap, BTreeSet};

use corriere_core::provider::Command;
use corriere_core::quota::{Account, Charge, Resource};
use corriere_core::{ProducerId, SubscriptionId};
use fe2o3_amqp_types::definitions::Handle;
use fe2o3_amqp_types::performatives::{Begin, Flow};

use crate::codec::{MAX_FRAME_BYTES, Output};
use crate::error::{Condition, Error, Result};

pub(crate) const MAX_CHANNEL: u16 = 4_095;
/// Maximum number of links on one connection.
const MAX_LINKS: usize = 16_384;
/// The number of links that a connection can have before each further one counts as a session. The
/// provider does not know of a refused link, which the client can keep attached.
const FREE_LINKS: usize = 32;
/// The session window that the broker advertises, in frames. It is effectively unlimited, because
/// an exhausted window would block every link in the session. The broker throttles producers with
/// link credit instead.
const WINDOW: u32 = i32::MAX as u32;

/// Identifies a link on the wire by its session's channel number and its link handle.
#[derive(Clone, Copy)]
pub(super) struct LinkKey {
    pub(super) channel: u16,
    pub(super) handle: u32,
}

pub(super) struct Link {
    pub(super) role: LinkRole,
    /// The command that deletes the link's dynamic node or durable subscription when the client
    /// closes the link.
    pub(super) on_close: Option<Command>,
    _charge: Option<Charge>,
}

impl Link {
    /// Returns the link as it was. The handle stays charged until the client detaches too.
    pub(super) fn detach(&mut self) -> Self {
        let role = std::mem::replace(&mut self.role, LinkRole::Detached);
        Self {
            role,
            on_close: self.on_close.take(),
            _charge: None,
        }
    }
}

#[derive(Clone, Copy)]
pub(super) enum LinkRole {
    Producer(ProducerId),
    Consumer(SubscriptionId),
    /// A link without a source, which the client attaches in order to delete a durable
    /// subscription.
    Unsubscriber,
    /// The broker has detached the link and ignores its frames until the client detaches too.
    Detached,
}

#[derive(Default)]
pub(super) struct Sessions {
    by_channel: BTreeMap<u16, Session>,
    links: BTreeMap<(u16, u32), Link>,
    /// The quota account that pays for the sessions and links.
    pub(super) account: Option<Account>,
}

impl Sessions {
    fn charge(&self) -> Result<Option<Charge>> {
        let charge = self
            .account
            .as_ref()
            .map(|account| account.charge(Resource::Sessions, 1));
        charge.transpose().map_err(Error::from)
    }

    /// Begins a session on `channel`. Returns the `begin` frame to send in response.
    pub(super) fn begin(&mut self, channel: u16, begin: &Begin) -> Result<Begin> {
        if channel > MAX_CHANNEL || self.by_channel.contains_key(&channel) {
            return Err(Condition::FRAMING_ERROR.error(format_args!(
                "channel {channel} is in use or exceeds the channel-max of {MAX_CHANNEL}"
            )));
        }

        let session = Session {
            next_incoming_id: begin.next_outgoing_id,
            client_window: begin.incoming_window,
            _charge: self.charge()?,
            ..Session::default()
        };
        self.by_channel.insert(channel, session);
        Ok(Begin {
            remote_channel: Some(channel),
            next_outgoing_id: 0,
            incoming_window: WINDOW,
            outgoing_window: WINDOW,
            handle_max: begin.handle_max.clone(),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        })
    }

    pub(super) fn end(&mut self, channel: u16) -> Result<()> {
        self.by_channel
            .remove(&channel)
            .map(drop)
            .ok_or_else(|| no_session(channel))
    }

    pub(super) fn get(&mut self, channel: u16) -> Result<&mut Session> {
        self.by_channel
            .get_mut(&channel)
            .ok_or_else(|| no_session(channel))
    }

    /// Returns the total size of the messages that the sessions have begun to write.
    pub(super) fn partly_written_bytes(&self) -> usize {
        self.by_channel
            .values()
            .map(|session| session.payload.len())
            .sum()
    }

    pub(super) fn has_unsettled_deliveries(&self) -> bool {
        self.by_channel
            .values()
            .any(|session| !session.unsettled.is_empty())
    }

    /// Reserves a handle for a new link, which starts in the `Detached` role.
    pub(super) fn add_link(&mut self, LinkKey { channel, handle }: LinkKey) -> Result<()> {
        self.get(channel)?;
        if self.links.len() >= MAX_LINKS {
            return Err(Condition::RESOURCE_LIMIT_EXCEEDED.error(format_args!(
                "a connection can have at most {MAX_LINKS} links"
            )));
        }

        let charge = if self.links.len() < FREE_LINKS {
            None
        } else {
            self.charge()?
        };
        match self.links.insert(
            (channel, handle),
            Link {
                role: LinkRole::Detached,
                on_close: None,
                _charge: charge,
            },
        ) {
            Some(_) => {
                Err(Condition::HANDLE_IN_USE.error(format_args!("handle {handle} is in use")))
            }
            None => Ok(()),
        }
    }

    pub(super) fn link(&mut self, key: LinkKey) -> Result<&mut Link> {
        self.links
            .get_mut(&(key.channel, key.handle))
            .ok_or_else(|| no_link(key))
    }

    pub(super) fn remove_link(&mut self, key: LinkKey) -> Result<Link> {
        self.links
            .remove(&(key.channel, key.handle))
            .ok_or_else(|| no_link(key))
    }

    pub(super) fn remove_links(&mut self, channel: u16) -> Vec<Link> {
        self.links
            .extract_if((channel, 0)..=(channel, u32::MAX), |_, _| true)
            .map(|(_, link)| link)
            .collect()
    }
}

fn no_session(channel: u16) -> Error {
    Condition::ILLEGAL_STATE.error(format_args!("channel {channel} has no session"))
}

fn no_link(key: LinkKey) -> Error {
    Condition::UNATTACHED_HANDLE.error(format_args!(
        "handle {} on channel {} has no link",
        key.handle, key.channel
    ))
}

/// A message that the broker sends to the client.
#[derive(Clone, Copy)]
pub(super) struct Delivery {
    pub(super) link: LinkKey,
    /// The id by which the client refers to the delivery.
    pub(super) id: u32,
    pub(super) subscription: SubscriptionId,
    /// The delivery's sequence number within the provider subscription.
    pub(super) number: u64,
    /// Whether the client expects no further frames about the delivery.
    pub(super) is_settled: bool,
    /// Whether the client has given the delivery an outcome in a transaction that is still open.
    pub(super) is_transacted: bool,
}

#[derive(Default)]
pub(super) struct Session {
    next_incoming_id: u32,
    next_outgoing_id: u32,
    /// The number of transfer frames that the client can still accept.
    client_window: u32,
    next_delivery_id: u32,
    /// The deliveries that have no final outcome, by id.
    pub(super) unsettled: BTreeMap<u32, Delivery>,
    /// The delivery that is being written, and the number of bytes of `payload` that have been
    /// written.
    current: Option<(Delivery, usize)>,
    payload: Vec<u8>,
    /// The consumers that cannot send until the client's incoming session window has space again.
    pub(super) blocked: BTreeSet<SubscriptionId>,
    _charge: Option<Charge>,
}

impl Session {
    pub(super) fn count_incoming_transfer(&mut self) {
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
    }

    pub(super) fn update_window(&mut self, flow: &Flow) {
        let in_transit = self
            .next_outgoing_id
            .wrapping_sub(flow.next_incoming_id.unwrap_or(0));
        self.client_window = flow.incoming_window.saturating_sub(in_transit);
    }

    pub(super) fn is_window_closed(&self) -> bool {
        self.client_window == 0
    }

    pub(super) fn flow(&self) -> Flow {
        Flow {
            next_incoming_id: Some(self.next_incoming_id),
            incoming_window: WINDOW,
            next_outgoing_id: self.next_outgoing_id,
            outgoing_window: WINDOW,
            handle: None,
            delivery_count: None,
            link_credit: None,
            available: None,
            drain: false,
            echo: false,
            properties: None,
        }
    }

    pub(super) fn link_flow(&self, link: LinkKey, delivery_count: u32, credit: u32) -> Flow {
        Flow {
            handle: Some(Handle(link.handle)),
            delivery_count: Some(delivery_count),
            link_credit: Some(credit),
            ..self.flow()
        }
    }

    /// Returns whether a delivery is partly written. Deliveries are not interleaved, because some
    /// clients cannot reassemble them.
    pub(super) fn is_writing(&self) -> bool {
        self.current.is_some()
    }

    /// Clears and returns the payload buffer. Encode the message into it before calling
    /// `start_delivery`.
    pub(super) fn payload_buffer(&mut self) -> &mut Vec<u8> {
        self.payload.clear();
        &mut self.payload
    }

    pub(super) fn start_delivery(
        &mut self,
        link: LinkKey,
        subscription: SubscriptionId,
        number: u64,
        is_settled: bool,
    ) {
        let id = self.next_delivery_id;
        self.next_delivery_id = id.wrapping_add(1);
        let delivery = Delivery {
            link,
            id,
            subscription,
            number,
            is_settled,
            is_transacted: false,
        };
        if !is_settled {
            self.unsettled.insert(id, delivery);
        }
        self.current = Some((delivery, 0));
    }

    /// Writes the next frame of the current delivery. Returns the delivery if that frame was its
    /// last.
    pub(super) fn write_frame(&mut self, output: &mut Output) -> Option<Delivery> {
        let (
            Delivery {
                link,
                id,
                is_settled,
                ..
            },
            written,
        ) = self.current.as_mut()?;
        *written += output.transfer(
            link.channel,
            link.handle,
            *id,
            *is_settled,
            &self.payload[*written..],
        );
        self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
        self.client_window -= 1;
        if *written < self.payload.len() {
            return None;
        }
        self.payload_buffer().shrink_to(MAX_FRAME_BYTES);
        self.current.take().map(|(delivery, _)| delivery)
    }

    /// Returns the first unsettled delivery whose id is in the range `first..=last`. The range may
    /// wrap around at `u32::MAX`.
    pub(super) fn first_unsettled(&self, first: u32, last: u32) -> Option<Delivery> {
        let entry = if first == last {
            self.unsettled.get_key_value(&first)
        } else if first < last {
            self.unsettled.range(first..=last).next()
        } else {
            self.unsettled
                .range(first..)
                .chain(self.unsettled.range(..=last))
                .next()
        };
        entry.map(|(_, delivery)| *delivery)
    }

    /// Removes a consumer from the session. Returns the lowest and highest delivery numbers among
    /// its unsettled deliveries, or `None` if it has none.
    pub(super) fn remove_consumer(&mut self, id: SubscriptionId) -> Option<(u64, u64)> {
        self.current
            .take_if(|(delivery, _)| delivery.subscription == id);
        if self.current.is_none() {
            self.payload = Vec::new();
        }
        self.blocked.remove(&id);
        let removed = self
            .unsettled
            .extract_if(.., |_, delivery| delivery.subscription == id);
        removed
            .map(|(_, delivery)| (delivery.number, delivery.number))
            .reduce(|(first, last), (number, _)| (first.min(number), last.max(number)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delivery_id_range_can_wrap_around_u32_max() {
        let mut session = Session {
            next_delivery_id: u32::MAX,
            ..Session::default()
        };
        for number in 1..=3 {
            session.start_delivery(
                LinkKey {
                    channel: 0,
                    handle: 0,
                },
                SubscriptionId(2),
                number,
                false,
            );
        }

        let settled = std::iter::from_fn(|| {
            session
                .first_unsettled(u32::MAX, 0)
                .and_then(|it| session.unsettled.remove(&it.id))
        });
        assert_eq!(
            settled.map(|delivery| delivery.number).collect::<Vec<_>>(),
            [1, 2]
        );
    }
}
