//! Writes the broker's side of a stream.

use std::fmt::{self, Display};
use std::io::Write;

use corriere_core::ConnectionId;
use corriere_core::xml::{Element, escape};

use crate::error::{Error, Rejection};
use crate::namespaces::{BIND, CLIENT, DISCO_INFO, MUC, PING, SASL, SESSION, STREAMS, TLS};

const STREAM_ERRORS: &str = "urn:ietf:params:xml:ns:xmpp-streams";
const STANZA_ERRORS: &str = "urn:ietf:params:xml:ns:xmpp-stanzas";

/// The attributes that address the response to a stanza.
#[derive(Debug)]
pub(crate) struct Envelope(String);

impl Envelope {
    pub(crate) fn replying_to(request: &Element<'_>) -> Self {
        let (id, from) = (
            optional("id", request.attribute("", "id")),
            optional("from", request.attribute("", "to")),
        );
        Self(format!("{id}{from}"))
    }

    pub(crate) fn size(&self) -> usize {
        self.0.len()
    }
}

/// What a `disco#info` request asks about.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Entity {
    Server,
    Account,
    Room,
}

#[derive(Debug, Default)]
pub(crate) struct Encoder {
    pub(crate) buffer: Vec<u8>,
    /// Whether the header of the current stream has been written.
    is_open: bool,
}

impl Encoder {
    fn push(&mut self, xml: fmt::Arguments<'_>) {
        // Writing to a vector cannot fail.
        let _ = self.buffer.write_fmt(xml);
    }

    pub(crate) fn open(&mut self, domain: Option<&str>) {
        let unique = ConnectionId::unique();
        let (id, from) = (escape(unique.as_str()), optional("from", domain));
        self.push(format_args!(
            "<?xml version='1.0'?><stream:stream xmlns='{CLIENT}' xmlns:stream='{STREAMS}' id='{id}'{from} \
             version='1.0' xml:lang='en'>"
        ));
        self.is_open = true;
    }

    pub(crate) fn close(&mut self) {
        self.push(format_args!("</stream:stream>"));
    }

    /// Ends the stream with `error`, unless the error is silent.
    pub(crate) fn fail(&mut self, error: &Error) {
        let Some(condition) = error.condition else {
            return;
        };
        if !self.is_open {
            self.open(None);
        }
        let text = escape(&error.text);
        self.push(format_args!(
            "<stream:error><{condition} xmlns='{STREAM_ERRORS}'/><text xmlns='{STREAM_ERRORS}'>{text}</text>\
             </stream:error>"
        ));
        self.close();
    }

    pub(crate) fn require_tls(&mut self) {
        self.push(format_args!(
            "<stream:features><starttls xmlns='{TLS}'><required/></starttls></stream:features>"
        ));
    }

    pub(crate) fn proceed(&mut self) {
        self.push(format_args!("<proceed xmlns='{TLS}'/>"));
    }

    pub(crate) fn offer_login(&mut self, has_certificate: bool) {
        let external = if has_certificate {
            "<mechanism>EXTERNAL</mechanism>"
        } else {
            ""
        };
        self.push(format_args!(
            "<stream:features><mechanisms xmlns='{SASL}'>{external}<mechanism>PLAIN</mechanism></mechanisms>\
             </stream:features>"
        ));
    }

    pub(crate) fn challenge(&mut self) {
        self.push(format_args!("<challenge xmlns='{SASL}'/>"));
    }

    /// Confirms a login, which restarts the stream.
    pub(crate) fn accept_login(&mut self) {
        self.push(format_args!("<success xmlns='{SASL}'/>"));
        self.is_open = false;
    }

    pub(crate) fn reject_login(&mut self, rejection: &Rejection) {
        let (condition, text) = (rejection.condition, escape(&rejection.text));
        self.push(format_args!(
            "<failure xmlns='{SASL}'><{condition}/><text>{text}</text></failure>"
        ));
    }

    pub(crate) fn offer_bind(&mut self) {
        self.push(format_args!(
            "<stream:features><bind xmlns='{BIND}'/><session xmlns='{SESSION}'><optional/></session>\
             </stream:features>"
        ));
    }

    pub(crate) fn bound(&mut self, envelope: &Envelope, address: &str) {
        let address = escape(address);
        self.result(
            envelope,
            &format!("<bind xmlns='{BIND}'><jid>{address}</jid></bind>"),
        );
    }

    /// Answers an `iq` stanza. `payload` is XML.
    pub(crate) fn result(&mut self, Envelope(envelope): &Envelope, payload: &str) {
        self.push(format_args!("<iq type='result'{envelope}>{payload}</iq>"));
    }

    /// Rejects a stanza whose element is named `stanza`.
    pub(crate) fn reject(
        &mut self,
        stanza: &str,
        Envelope(envelope): &Envelope,
        rejection: &Rejection,
    ) {
        let (kind, condition, text) = (
            rejection.kind(),
            rejection.condition,
            escape(&rejection.text),
        );
        // Clients recognize a failed attempt to join a room by this element.
        let join = if stanza == "presence" {
            empty("x", MUC)
        } else {
            String::new()
        };
        self.push(format_args!(
            "<{stanza} type='error'{envelope}>{join}<error type='{kind}'><{condition} xmlns='{STANZA_ERRORS}'/>\
             <text xmlns='{STANZA_ERRORS}'>{text}</text></error></{stanza}>"
        ));
    }

    /// Tells the client `to` that it is in a room as `occupant`. `is_renamed` if it asked for
    /// another nickname.
    pub(crate) fn joined(&mut self, occupant: &str, to: &str, id: Option<&str>, is_renamed: bool) {
        let (from, to, id) = (escape(occupant), escape(to), optional("id", id));
        let renamed = if is_renamed {
            "<status code='210'/>"
        } else {
            ""
        };
        self.push(format_args!(
            "<presence from='{from}' to='{to}'{id}><x xmlns='{MUC}#user'>\
             <item affiliation='none' role='participant'/><status code='110'/>{renamed}</x></presence>"
        ));
    }

    /// Sends the room's empty subject, for which clients wait when they join.
    pub(crate) fn subject(&mut self, room: &str, to: &str) {
        let (from, to) = (escape(room), escape(to));
        self.push(format_args!(
            "<message type='groupchat' from='{from}' to='{to}'><subject/></message>"
        ));
    }

    /// Tells the client `to` that it has left a room. With a `reason`, the broker has removed it.
    pub(crate) fn left(&mut self, occupant: &str, to: &str, reason: Option<&str>) {
        let (from, to) = (escape(occupant), escape(to));
        let (reason, kicked) = match reason {
            Some(reason) => (
                format!("<reason>{}</reason>", escape(reason)),
                "<status code='307'/>",
            ),
            None => (String::new(), ""),
        };
        self.push(format_args!(
            "<presence type='unavailable' from='{from}' to='{to}'><x xmlns='{MUC}#user'>\
             <item affiliation='none' role='none'>{reason}</item><status code='110'/>{kicked}</x></presence>"
        ));
    }

    pub(crate) fn message(
        &mut self,
        kind: &str,
        from: &str,
        to: &str,
        id: Option<&str>,
        body: &str,
    ) {
        let (from, to, id, body) = (escape(from), escape(to), optional("id", id), escape(body));
        self.push(format_args!(
            "<message type='{kind}' from='{from}' to='{to}'{id}><body>{body}</body></message>"
        ));
    }
}

/// Returns an upper bound for the size of `text` after escaping.
pub(crate) fn max_escaped_bytes(text: &str) -> usize {
    let special = text
        .bytes()
        .filter(|byte| matches!(*byte, ..b' ' | b'<' | b'>' | b'&' | b'"' | b'\''));
    text.len() + special.count() * ("&quot;".len() - 1)
}

pub(crate) fn empty(name: &str, namespace: &str) -> String {
    format!("<{name} xmlns='{namespace}'/>")
}

/// Returns the payload of a `disco#info` result.
pub(crate) fn describe(entity: Entity) -> String {
    let identity = match entity {
        Entity::Server => {
            "<identity category='server' type='im'/><identity category='conference' type='text'/>"
        }
        Entity::Account => "<identity category='account' type='registered'/>",
        Entity::Room => "<identity category='conference' type='text'/>",
    };
    let rooms = match entity {
        Entity::Server | Entity::Room => format!("<feature var='{MUC}'/>"),
        Entity::Account => String::new(),
    };
    format!(
        "<query xmlns='{DISCO_INFO}'>{identity}<feature var='{DISCO_INFO}'/><feature var='{PING}'/>{rooms}</query>"
    )
}

/// Formats an attribute with a leading space, or nothing if it has no value.
fn optional(name: &'static str, value: Option<&str>) -> impl Display {
    fmt::from_fn(move |f| match value {
        Some(value) => write!(f, " {name}='{}'", escape(value)),
        None => Ok(()),
    })
}
