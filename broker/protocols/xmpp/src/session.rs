//! Translates a client's stanzas into provider SPI commands, and deliveries into stanzas.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use corriere_broker_net::driver::{Cost, Driver, Outcome, Writer};
use corriere_broker_net::mapping::{encode_body, excerpt};
use corriere_broker_net::{BrokerContext, Inbound, Upstream};
use corriere_core::internal::{MessageInternals, PropertiesInternals};
use corriere_core::provider::{
    Ack, AckKind, Command, Confirmation, Credit, Cursor, Dispatch, Event, Receipt, SendMessage,
    Subscribe, SubscriptionKind, SubscriptionOptions,
};
use corriere_core::xml::Element;
use corriere_core::{
    Body, DeliveryMode, Destination, DiscardReason, Message, SubscriptionId, Value,
};

use crate::address::{Address, bare_address, is_valid_name};
use crate::encoder::{Encoder, Entity, Envelope, describe, empty, max_escaped_bytes};
use crate::error::{Error, Rejection, Result};
use crate::handshake::Login;
use crate::namespaces::{CLIENT, DISCO_INFO, DISCO_ITEMS, MUC, PING, ROSTER, SESSION, XML};

const PREFETCH: u32 = 100;
/// The size at which a batch of messages is written to the socket.
const BATCH_BYTES: usize = 64 * 1024;
/// The maximum size of a property that is copied into a stanza's tag.
const MAX_ATTRIBUTE_BYTES: usize = 1024;

/// A stanza whose answer waits for the broker. Answers keep the order of the stanzas, so the answer
/// to an `iq`, such as a ping, confirms that each earlier message has been stored or rejected.
#[derive(Debug)]
pub(crate) enum Request {
    Message {
        envelope: Envelope,
        topic: Destination,
    },
    Iq {
        envelope: Envelope,
        payload: Result<String, Rejection>,
    },
}

impl Request {
    pub(crate) fn answer(self, outcome: Outcome, encoder: &mut Encoder) -> Result {
        match (self, outcome) {
            (Self::Message { .. }, Ok(_)) => {}
            (Self::Message { envelope, topic }, Err(error)) => {
                DiscardReason::SendFailed.record(&topic, 1);
                encoder.reject("message", &envelope, &Rejection::from_provider(error)?);
            }
            (
                Self::Iq {
                    envelope,
                    payload: Ok(payload),
                },
                _,
            ) => encoder.result(&envelope, &payload),
            (
                Self::Iq {
                    envelope,
                    payload: Err(rejection),
                },
                _,
            ) => {
                encoder.reject("iq", &envelope, &rejection);
            }
        }
        Ok(())
    }
}

/// The key of the subscription to the user's own topic. No room has this address.
const INBOX: &str = "";

#[derive(Debug)]
pub(crate) struct Session {
    login: Login,
    broker_name: Arc<str>,
    has_users: bool,
    /// The room of each subscription, as the client spells its address, or [`INBOX`].
    rooms: BTreeMap<SubscriptionId, Arc<str>>,
    subscriptions: HashMap<Arc<str>, SubscriptionId>,
    last_subscription: u64,
    /// The deliveries that have not been encoded yet.
    waiting: VecDeque<Dispatch>,
}

impl Session {
    pub(crate) fn new(login: Login, broker: &BrokerContext) -> Self {
        Self {
            login,
            broker_name: Arc::clone(&broker.name),
            has_users: broker.network.has_users(),
            rooms: BTreeMap::new(),
            subscriptions: HashMap::new(),
            last_subscription: 0,
            waiting: VecDeque::new(),
        }
    }

    pub(crate) async fn handle(
        &mut self,
        stanza: &Element<'_>,
        driver: &mut Driver<Request>,
        encoder: &mut Encoder,
    ) -> Result {
        let envelope = Envelope::replying_to(stanza);
        let to = Address::parse(stanza.attribute("", "to").unwrap_or_default());
        let rejection = match (
            &*stanza.namespace,
            stanza.name,
            stanza.attribute("", "type"),
        ) {
            // Answering an answer could start a loop.
            (CLIENT, "message" | "presence" | "iq", Some("error" | "result")) => None,
            (CLIENT, "message", _) => self.publish(stanza, to, driver).err(),
            (CLIENT, "presence", _) => self.update_presence(stanza, to, encoder).await?,
            (CLIENT, "iq", _) => {
                let cost = Cost {
                    bytes: envelope.size(),
                    ..Cost::default()
                };
                let request = Request::Iq {
                    envelope,
                    payload: self.query(stanza, to),
                };
                driver.track(request, Receipt::ready(Ok(Confirmation::Done)), cost);
                return Ok(());
            }
            (_, name, _) => {
                return Err(Error::new(
                    "unsupported-stanza-type",
                    format!("unknown stanza `{}`", excerpt(name)),
                ));
            }
        };
        if let Some(rejection) = rejection {
            encoder.reject(stanza.name, &envelope, &rejection);
        }
        Ok(())
    }

    fn publish(
        &self,
        stanza: &Element<'_>,
        to: Address<'_>,
        driver: &mut Driver<Request>,
    ) -> Result<(), Rejection> {
        let Some(body) = stanza.child(CLIENT, "body") else {
            if stanza.child(CLIENT, "subject").is_some() {
                return Err(Rejection::new(
                    "feature-not-implemented",
                    "a room has no subject",
                ));
            }
            // Typing notifications and read markers carry nothing for a listener.
            return Ok(());
        };

        if !to.resource.is_empty() {
            // The sender regards such a message as private, but the whole room would receive it.
            let text = format!(
                "private messages are not supported; send to `{}`",
                excerpt(to.bare)
            );
            return Err(Rejection::new("feature-not-implemented", text));
        }

        let topic = to.topic(&self.login.domain)?;
        let mut message = Message::new(Body::Text(Some(body.text.as_str().into())));
        message.headers_mut().destination = Some(topic.clone());
        message.headers_mut().delivery_mode = DeliveryMode::Persistent;
        for (name, value) in [
            ("XMPPFrom", Some(self.login.address.as_str())),
            ("XMPPTo", Some(to.bare)),
            ("XMPPID", stanza.attribute("", "id")),
            (
                "XMPPLang",
                body.attribute(XML, "lang")
                    .or(stanza.attribute(XML, "lang")),
            ),
        ] {
            if let Some(value) = value {
                message
                    .properties_mut_unchecked()
                    .set_unchecked(name, Value::String(value.into()));
            }
        }

        let envelope = Envelope::replying_to(stanza);
        let cost = Cost {
            bytes: message.size() + envelope.size(),
            is_async_send: true,
            has_no_timeout: true,
        };

        // The client does not wait for a confirmation, so a timeout would lose the message.
        let receipt = self
            .login
            .upstream
            .send(message, None, Some(SendMessage::NO_TIMEOUT));
        driver.track(Request::Message { envelope, topic }, receipt, cost);
        Ok(())
    }

    /// Returns the payload of the result of an `iq` stanza.
    fn query(&self, stanza: &Element<'_>, to: Address<'_>) -> Result<String, Rejection> {
        let namespace = stanza
            .children
            .first()
            .map_or("", |child| &*child.namespace);
        match (stanza.attribute("", "type"), namespace) {
            // A client pings its own nickname to find out whether it is still in a room.
            (Some("get"), PING)
                if !to.resource.is_empty() && !self.subscriptions.contains_key(to.bare) =>
            {
                Err(Rejection::new(
                    "not-acceptable",
                    "the client is not in this room",
                ))
            }
            (Some("get"), PING) | (Some("set"), SESSION) => Ok(String::new()),
            (Some("get"), ROSTER | DISCO_ITEMS) => Ok(empty("query", namespace)),
            (Some("get"), DISCO_INFO) => {
                if to.bare.is_empty() || to.bare == Address::parse(&self.login.address).bare {
                    Ok(describe(Entity::Account))
                } else if to.local.is_empty() {
                    Ok(describe(Entity::Server))
                } else {
                    to.topic(&self.login.domain)?;
                    Ok(describe(Entity::Room))
                }
            }
            _ => Err(Rejection::new(
                "service-unavailable",
                "the request is not supported",
            )),
        }
    }

    async fn update_presence(
        &mut self,
        stanza: &Element<'_>,
        to: Address<'_>,
        encoder: &mut Encoder,
    ) -> Result<Option<Rejection>> {
        match stanza.attribute("", "type") {
            None if to.bare.is_empty() => {
                let own = Address::parse(&self.login.address).topic(&self.login.domain);
                return self.subscribe(INBOX, own).await;
            }
            None if stanza.child(MUC, "x").is_some() => {
                if let Some(rejection) = self
                    .subscribe(to.bare, to.topic(&self.login.domain))
                    .await?
                {
                    return Ok(Some(rejection));
                }
                // The nickname is always the user name, so that nobody can speak as somebody else.
                let Login { name, address, .. } = &self.login;
                let occupant = format!("{}/{name}", to.bare);
                encoder.joined(
                    &occupant,
                    address,
                    stanza.attribute("", "id"),
                    to.resource != &**name,
                );
                encoder.subject(to.bare, address);
            }
            // The broker does not relay statuses such as "away".
            None => {}
            Some("unavailable") if to.bare.is_empty() => self.unsubscribe_all(),
            Some("unavailable") => {
                if let Some(&subscription) = self.subscriptions.get(to.bare) {
                    self.close_subscription(subscription);
                    self.forget(subscription, None, encoder);
                }
            }
            Some(_) => {
                return Ok(Some(Rejection::new(
                    "feature-not-implemented",
                    "the broker keeps no contacts",
                )));
            }
        }
        Ok(None)
    }

    /// Subscribes to `topic` unless the client is already in `room`. Waits for the broker, so that
    /// the client learns that it has joined before it receives a message.
    async fn subscribe(
        &mut self,
        room: &str,
        topic: Result<Destination, Rejection>,
    ) -> Result<Option<Rejection>> {
        if self.subscriptions.contains_key(room) {
            return Ok(None);
        }
        let destination = match topic {
            Ok(topic) => topic,
            Err(rejection) => return Ok(Some(rejection)),
        };
        self.last_subscription += 1;
        let subscription = SubscriptionId(self.last_subscription);
        let command = Command::OpenSubscription(Box::new(Subscribe {
            subscription,
            session: Upstream::SESSION,
            destination,
            credit: Credit::Window {
                prefetch: PREFETCH,
                extension: Some(0),
            },
            is_default_credit: true,
            selector: None,
            is_exclusive: false,
            priority: 0,
            no_local: false,
            kind: SubscriptionKind::Unnamed,
            is_retroactive: false,
            redelivery: None,
            cursor: Cursor::default(),
            options: SubscriptionOptions::default(),
        }));
        if let Err(error) = self.login.upstream.submit(command).await {
            return Rejection::from_provider(error).map(Some);
        }

        let room: Arc<str> = room.into();
        self.subscriptions.insert(Arc::clone(&room), subscription);
        self.rooms.insert(subscription, room);
        Ok(None)
    }

    fn close_subscription(&self, subscription: SubscriptionId) {
        drop(self.login.upstream.submit(Command::CloseSubscription {
            subscription,
            last_delivered: 0,
        }));
    }

    /// Removes a subscription that has been closed, and tells the client that it has left the room.
    fn forget(
        &mut self,
        subscription: SubscriptionId,
        reason: Option<&str>,
        encoder: &mut Encoder,
    ) {
        let Some(room) = self.rooms.remove(&subscription) else {
            return;
        };
        self.subscriptions.remove(&room);
        self.waiting
            .retain(|dispatch| dispatch.subscription != subscription);
        if &*room != INBOX {
            encoder.left(
                &format!("{room}/{}", self.login.name),
                &self.login.address,
                reason,
            );
        }
    }

    pub(crate) fn unsubscribe_all(&mut self) {
        for subscription in std::mem::take(&mut self.rooms).into_keys() {
            self.close_subscription(subscription);
        }
        self.subscriptions.clear();
        self.waiting.clear();
    }

    pub(crate) fn close(&self) -> Receipt {
        self.login.upstream.submit(Command::Close)
    }

    /// Takes a delivery or an event from the broker.
    pub(crate) fn receive(&mut self, inbound: Inbound, encoder: &mut Encoder) -> Result {
        match inbound {
            Inbound::Dispatch(batch) => {
                self.waiting.extend(
                    batch
                        .into_iter()
                        .filter(|it| self.rooms.contains_key(&it.subscription)),
                );
            }
            Inbound::Event(Event::SubscriptionEnded {
                subscription,
                error,
            }) => {
                self.forget(subscription, Some(&error.to_string()), encoder);
            }
            Inbound::Event(Event::ConnectionLost { error } | Event::CommandFailed { error }) => {
                return Err(error.into());
            }
            Inbound::Event(_) => {}
        }
        Ok(())
    }

    /// Encodes and acknowledges a batch of deliveries. Their subscriptions end with the connection,
    /// so a later acknowledgement would not save a message. Call this only while `writer` is idle,
    /// which slows the broker down.
    pub(crate) fn encode_deliveries(&mut self, encoder: &mut Encoder, writer: &mut Writer) {
        let limit = encoder.buffer.len() + BATCH_BYTES;
        while encoder.buffer.len() < limit
            && !writer.is_waiting_for_memory()
            && let Some(dispatch) = self.waiting.front()
        {
            let Some(kind) = self.encode(dispatch, encoder, writer) else {
                return;
            };
            let (subscription, number) = (dispatch.subscription, dispatch.number);
            let ack = Ack {
                subscription,
                first: number,
                last: number,
                kind,
                transaction: None,
            };
            self.login.upstream.submit_oneway(Command::Acknowledge(ack));
            self.waiting.pop_front();
        }
    }

    /// Returns how to acknowledge the delivery, or `None` if it must wait for memory.
    fn encode(
        &self,
        dispatch: &Dispatch,
        encoder: &mut Encoder,
        writer: &mut Writer,
    ) -> Option<AckKind> {
        let (message, room) = (&*dispatch.message, &*self.rooms[&dispatch.subscription]);
        if message.headers().is_expired(self.login.upstream.now()) {
            return Some(AckKind::Expired);
        }
        let (_, body) = encode_body(message.body());
        let Ok(text) = str::from_utf8(&body) else {
            let topic = message
                .headers()
                .destination
                .as_ref()
                .map(ToString::to_string);
            DiscardReason::Undeliverable.record(topic.unwrap_or_default(), 1);
            return Some(AckKind::Individual);
        };
        if !writer.try_reserve(max_escaped_bytes(text)) {
            return None;
        }

        let sender = self.sender(message);
        let (kind, from) = if room == INBOX {
            ("chat", bare_address(&sender, &self.login.domain))
        } else {
            ("groupchat", format!("{room}/{sender}"))
        };
        encoder.message(
            kind,
            &from,
            &self.login.address,
            attribute(message, "XMPPID"),
            text,
        );
        Some(AckKind::Individual)
    }

    /// Returns the name under which a message appears. Any producer can set `XMPPFrom`, so a broker
    /// with users relies on the verified name alone.
    fn sender(&self, message: &Message) -> String {
        let name = if self.has_users {
            attribute(message, "JMSXUserID").map(str::to_owned)
        } else {
            attribute(message, "XMPPFrom").map(|from| Address::parse(from).name())
        };
        match name {
            Some(name) if is_valid_name(&name) => name,
            _ => String::from(&*self.broker_name),
        }
    }
}

/// Returns a string property, unless it is too long for an attribute.
fn attribute<'a>(message: &'a Message, name: &str) -> Option<&'a str> {
    match message.properties().get(name) {
        Some(Value::String(text)) if text.len() <= MAX_ATTRIBUTE_BYTES => Some(&**text),
        _ => None,
    }
}
