//! The REST acceptor, with Ajax and WS-Notification, and the admin API. Each request carries the
//! credentials.

use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, json};

use super::attacks::{Action, HUGE_BYTES, Outgoing, Place, TRICKLE_BYTES};
use super::{Identity, PASSWORD, Protocol};

const JSON: &str = "application/json";

struct Rest {
    identity: Identity,
    last_id: usize,
}

struct Admin(Identity);

pub(super) fn rest(identity: Identity) -> Box<dyn Protocol> {
    Box::new(Rest {
        identity,
        last_id: 0,
    })
}

pub(super) fn admin(identity: Identity) -> Box<dyn Protocol> {
    Box::new(Admin(identity))
}

/// Returns the head of a request. `line` consists of the method and the path.
fn head(identity: &Identity, line: &str, media_type: &str, length: usize) -> String {
    let credentials = STANDARD.encode(format!("{}:{PASSWORD}", identity.user));
    format!(
        "{line} HTTP/1.1\r\nhost: localhost\r\nauthorization: Basic {credentials}\r\n\
         content-type: {media_type}\r\ncontent-length: {length}\r\n\r\n"
    )
}

fn request(identity: &Identity, line: &str, media_type: &str, body: &str) -> String {
    head(identity, line, media_type, body.len()) + body
}

fn escape(text: &str) -> String {
    let mut escaped = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"._*".contains(&byte) {
            escaped.push(byte.into());
        } else {
            write!(escaped, "%{byte:02X}").unwrap();
        }
    }
    escaped
}

/// Returns the WS-Notification request that is closest to `action`. Notifications and bombs go to
/// any name.
fn notification(identity: &Identity, action: &Action) -> Option<String> {
    let notify = |to: &Place, payload: &str| {
        let topic = &to.name;
        format!(
            "<Notify><NotificationMessage><Topic>{topic}</Topic><Message><a>{payload}</a></Message>\
             </NotificationMessage></Notify>"
        )
    };
    let operation = match action {
        Action::Send(message) if message.to.is_topic => notify(&message.to, &message.body()),
        Action::Subscribe {
            is_durable: true, ..
        } => "<CreatePullPoint/>".to_owned(),
        // Nothing listens on this port, so the subscription's backlog grows.
        Action::Subscribe { to, .. } if to.is_topic => format!(
            "<Subscribe><ConsumerReference><Address xmlns='http://www.w3.org/2005/08/addressing'>http://127.0.0.1:1\
             </Address></ConsumerReference><Filter><TopicExpression>{}</TopicExpression></Filter></Subscribe>",
            to.name
        ),
        Action::Bomb(to) => {
            notify(to, &"<a/>".repeat(20_000)).replace("</a>", &"<a>".repeat(20_000))
        }
        _ => return None,
    };
    let body = format!(
        "<s:Envelope xmlns:s='http://schemas.xmlsoap.org/soap/envelope/' xmlns='http://docs.oasis-open.org/wsn/b-2'>\
         <s:Body>{operation}</s:Body></s:Envelope>"
    );
    Some(request(identity, "POST /wsn", "text/xml", &body))
}

/// Returns the requests that subscribe and publish to `topic` through WS-Notification.
pub(super) fn subscribe_and_notify(identity: &Identity, topic: &str) -> String {
    let to = Place {
        is_topic: true,
        ..Place::queue(topic)
    };
    let subscribe = Action::Subscribe {
        to: to.clone(),
        selector: None,
        is_durable: false,
    };
    [subscribe, Action::Send(Outgoing::to(to))]
        .map(|action| notification(identity, &action).unwrap())
        .concat()
}

impl Protocol for Rest {
    fn login(&mut self) -> Vec<(Vec<u8>, &'static [u8])> {
        Vec::new()
    }

    fn render(&mut self, action: &Action, output: &mut Vec<u8>) {
        self.last_id += 1;
        let identity = &self.identity;
        if self.last_id.is_multiple_of(2)
            && let Some(request) = notification(identity, action)
        {
            output.extend_from_slice(request.as_bytes());
            return;
        }

        let path = |to: &Place| {
            format!(
                "/api/message?destination={}://{}",
                to.kind(),
                escape(&to.name)
            )
        };
        let text = match action {
            Action::Send(message) => {
                let mut line = format!(
                    "POST {}&persistent={}",
                    path(&message.to),
                    message.is_persistent
                );
                for (name, value) in &message.properties {
                    write!(line, "&{name}={}", escape(value)).unwrap();
                }
                request(identity, &line, "text/plain", &message.body())
            }
            Action::Subscribe { to, selector, .. } => {
                let selector = escape(selector.as_deref().unwrap_or_default());
                let mut line = format!(
                    "GET {}&readTimeout=0&lease=600000&selector={selector}",
                    path(to)
                );
                if to.is_topic {
                    write!(line, "&clientId=c{}-{}", identity.number, self.last_id).unwrap();
                }
                request(identity, &line, "text/plain", "")
            }
            Action::Begin | Action::End { .. } => String::new(),
            Action::Bomb(to) => {
                let line = format!("POST {}&amq-msg-type=stream", path(to));
                request(
                    identity,
                    &line,
                    JSON,
                    &format!("[{}0]", "0,".repeat(500_000)),
                )
            }
            Action::StartHuge(to) => head(
                identity,
                &format!("POST {}", path(to)),
                "text/plain",
                HUGE_BYTES,
            ),
            Action::Trickle => "x".repeat(TRICKLE_BYTES),
        };
        output.extend_from_slice(text.as_bytes());
    }
}

struct Ajax {
    identity: Identity,
    last_id: usize,
}

pub(super) fn ajax(identity: Identity) -> Box<dyn Protocol> {
    Box::new(Ajax {
        identity,
        last_id: 0,
    })
}

impl Protocol for Ajax {
    fn login(&mut self) -> Vec<(Vec<u8>, &'static [u8])> {
        Vec::new()
    }

    fn render(&mut self, action: &Action, output: &mut Vec<u8>) {
        const FORM: &str = "application/x-www-form-urlencoded";
        self.last_id += 1;
        let identity = &self.identity;
        let post =
            |to: &Place| format!("POST /amq?destination={}://{}", to.kind(), escape(&to.name));
        let text = match action {
            Action::Send(message) => {
                let mut form = format!(
                    "type=send&persistent={}&message={}",
                    message.is_persistent,
                    message.body()
                );
                for (name, value) in &message.properties {
                    write!(form, "&{name}={}", escape(value)).unwrap();
                }
                request(identity, &post(&message.to), FORM, &form)
            }
            Action::Subscribe { to, selector, .. } => {
                let session = format!("session={}-{}", identity.number, self.last_id);
                let selector = escape(selector.as_deref().unwrap_or_default());
                let form = format!("type=listen&message=id&{session}&selector={selector}");
                let poll = request(identity, &format!("GET /amq?{session}&timeout=0"), FORM, "");
                request(identity, &post(to), FORM, &form) + &poll
            }
            Action::Begin | Action::End { .. } => String::new(),
            Action::Bomb(to) => {
                let form = format!(
                    "type=send&amq-msg-type=stream&message=[{}0]",
                    "0,".repeat(500_000)
                );
                request(identity, &post(to), FORM, &form)
            }
            Action::StartHuge(to) => head(identity, &post(to), FORM, HUGE_BYTES),
            Action::Trickle => "x".repeat(TRICKLE_BYTES),
        };
        output.extend_from_slice(text.as_bytes());
    }
}

impl Protocol for Admin {
    fn login(&mut self) -> Vec<(Vec<u8>, &'static [u8])> {
        Vec::new()
    }

    fn render(&mut self, action: &Action, output: &mut Vec<u8>) {
        let post =
            |to: &Place| format!("POST /api/v1/{}s/{}/messages", to.kind(), escape(&to.name));
        let text = match action {
            Action::Send(message) => {
                let properties: Map<_, _> = message
                    .properties
                    .iter()
                    .map(|(name, value)| ((*name).to_owned(), json!(value)))
                    .collect();
                // The text needs no escaping, which would be slow for a large body.
                let body = format!(
                    r#"{{"messages":[{{"persistent":{},"properties":{},"body":{{"text":"{}"}}}}]}}"#,
                    message.is_persistent,
                    json!(properties),
                    message.body()
                );
                request(&self.0, &post(&message.to), JSON, &body)
            }
            Action::Subscribe { to, selector, .. } => {
                let body = json!({ "selector": selector, "limit": 1_000, "lease_ms": 600_000 });
                let line = format!("POST /api/v1/queues/{}/receive", escape(&to.name));
                request(&self.0, &line, JSON, &body.to_string())
            }
            Action::Begin | Action::End { .. } => String::new(),
            Action::Bomb(to) => request(
                &self.0,
                &post(to),
                JSON,
                &format!(r#"{{"messages":[{}{{}}]}}"#, "{},".repeat(2_000_000)),
            ),
            // The admin API has a lower size limit than the acceptors.
            Action::StartHuge(to) => head(&self.0, &post(to), JSON, HUGE_BYTES / 3),
            Action::Trickle => " ".repeat(TRICKLE_BYTES / 3),
        };
        output.extend_from_slice(text.as_bytes());
    }
}
