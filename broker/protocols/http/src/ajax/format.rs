//! Reads the commands of a form, and writes the XML of a poll's response.

use base64::prelude::{BASE64_STANDARD, Engine};
use corriere_broker_net::mapping::{self, BodyType, MAX_HEADERS, MappingError};
use corriere_core::{Body, Destination, DestinationKind, xml};

use crate::error::{Error, Result};
use crate::parameters::Parameters;

const MAX_ID_BYTES: usize = 256;
/// The size of the largest body that is checked for being XML. The check keeps a worker thread
/// busy.
const MAX_XML_BYTES: usize = 1024 * 1024;
/// The size of the largest body that is sent as text. Escaping can make it six times as large.
const MAX_TEXT_BYTES: usize = 8 * 1024 * 1024;
/// `amq.js` and jQuery discard a whole response that has an element with one of these names inside.
const RESERVED_NAMES: [&str; 2] = ["ajax-response", "parsererror"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Send,
    Listen,
    Unlisten,
}

#[derive(Debug)]
pub(super) struct Command {
    pub(super) verb: Verb,
    pub(super) destination: Destination,
    /// The body of the message, or the id of the listener.
    pub(super) text: String,
}

/// Removes the commands from `parameters`. The rest are the headers and properties of the messages
/// to send.
pub(super) fn take_commands(parameters: &mut Parameters) -> Result<Vec<Command>> {
    if parameters.take_flag("poll")? {
        return Err(Error::bad_request(
            "`poll` is not supported; poll with a GET request",
        ));
    }

    let mut commands = Vec::new();
    loop {
        let names = match commands.len() {
            0 => ["destination", "message", "type"].map(str::to_owned),
            index => ["d", "m", "t"].map(|letter| format!("{letter}{index}")),
        };
        let (name, text, verb) = match names.each_ref().map(|name| parameters.take(name)) {
            [Some(name), Some(text), Some(verb)] => (name, text, verb),
            [None, None, None] if !commands.is_empty() => break,
            _ => {
                return Err(Error::bad_request(format!(
                    "expected the parameters `{}`",
                    names.join("`, `")
                )));
            }
        };
        let verb = match verb.as_str() {
            "send" => Verb::Send,
            "listen" => Verb::Listen,
            "unlisten" => Verb::Unlisten,
            other => {
                return Err(MappingError::value(
                    &names[2],
                    other,
                    "`send`, `listen` or `unlisten`",
                )
                .into());
            }
        };
        if verb != Verb::Send {
            check_id(&names[1], &text)?;
        }
        commands.push(Command {
            verb,
            destination: destination(&name)?,
            text,
        });
    }

    if !commands.iter().any(|command| command.verb == Verb::Send) {
        std::mem::take(parameters).finish()?;
    }
    if parameters.count() > MAX_HEADERS {
        return Err(Error::bad_request(format!(
            "the form has more than {MAX_HEADERS} properties"
        )));
    }
    Ok(commands)
}

/// Parses a destination. As in ActiveMQ, the default is a topic, and `channel://` names a queue.
pub(super) fn destination(name: &str) -> Result<Destination> {
    let parsed = match name.strip_prefix("channel://") {
        Some(queue) => mapping::parse_destination(queue, DestinationKind::Queue),
        None => mapping::parse_destination(name, DestinationKind::Topic),
    };
    parsed.map_err(Error::bad_request)
}

pub(super) fn check_id(parameter: &str, id: &str) -> Result {
    if id.len() > MAX_ID_BYTES {
        return Err(Error::bad_request(format!(
            "`{parameter}` exceeds the limit of {MAX_ID_BYTES} bytes"
        )));
    }
    Ok(())
}

/// Returns the `response` element for a message. Only a well-formed document is inserted unescaped,
/// so that a body can neither break the response nor forge a message for another listener.
pub(super) fn element(id: &str, destination: &Destination, body: &Body) -> String {
    let (body_type, bytes) = mapping::encode_body(body);
    let (encoding, content) = match str::from_utf8(&bytes) {
        Ok(text) if body_type == BodyType::Text && may_be_inserted(text) => {
            match xml::parse(text, 1) {
                Ok(root) => ("", root.to_document()),
                Err(_) => encode_text(text),
            }
        }
        Ok(text) => encode_text(text),
        Err(_) => encode_bytes(&bytes),
    };
    let (id, destination) = (xml::escape(id), xml::escape(&destination.to_string()));
    format!("<response id='{id}' destination='{destination}'{encoding}>{content}</response>")
}

fn may_be_inserted(text: &str) -> bool {
    text.len() <= MAX_XML_BYTES && !RESERVED_NAMES.iter().any(|name| text.contains(name))
}

fn encode_text(text: &str) -> (&'static str, String) {
    if text.len() <= MAX_TEXT_BYTES && xml::is_text(text) {
        ("", xml::escape(text))
    } else {
        encode_bytes(text.as_bytes())
    }
}

fn encode_bytes(bytes: &[u8]) -> (&'static str, String) {
    (" encoding='base64'", BASE64_STANDARD.encode(bytes))
}

/// Fuzzes the commands of an `amq.js` form, and the response that would deliver their text.
///
/// # Panics
/// Panics if a text makes its `response` element malformed, or gives it a sibling.
pub fn fuzz_ajax(data: &[u8]) {
    let mut parameters = Parameters::default();
    let Ok(()) = parameters.add_form(data, None) else {
        return;
    };
    for Command {
        destination, text, ..
    } in take_commands(&mut parameters).unwrap_or_default()
    {
        let response = element(&text, &destination, &Body::text(text.as_str()));
        if let Err(error) = xml::parse(&response, 1) {
            // The element adds one level to a body, which may already be at the reader's limit.
            assert!(error.to_string().contains("nested"), "{error}");
        }
    }
}
