//! Writes responses, notifications and faults.

use axum::http::StatusCode;
use base64::prelude::{BASE64_STANDARD, Engine};
use corriere_broker_net::mapping;
use corriere_core::soap::{Fault, FaultCode, Version};
use corriere_core::xml::{self, escape};
use corriere_core::{Destination, Message, Timestamp};

pub(super) const NOTIFICATION: &str = "http://docs.oasis-open.org/wsn/b-2";
pub(super) const ADDRESSING: &str = "http://www.w3.org/2005/08/addressing";
pub(super) const SIMPLE_DIALECT: &str = "http://docs.oasis-open.org/wsn/t-1/TopicExpression/Simple";
const ACTIONS: &str = "http://docs.oasis-open.org/wsn/bw-2";
/// The namespace of the elements that wrap a body that is not XML.
const WRAPPERS: &str = "urn:corriere:wsn";
/// The size of the largest body that is sent as XML or text. Checking it keeps a worker thread
/// busy, and escaping can make it six times as large.
const MAX_XML_BYTES: usize = 2 * 1024 * 1024;

/// A message from the broker.
#[derive(Debug)]
pub(super) struct Reply {
    port_type: &'static str,
    name: &'static str,
    content: String,
}

impl Reply {
    pub(super) const UNSUBSCRIBED: Self =
        Self::new("SubscriptionManager", "UnsubscribeResponse", String::new());
    pub(super) const PULL_POINT_DESTROYED: Self =
        Self::new("PullPoint", "DestroyPullPointResponse", String::new());

    const fn new(port_type: &'static str, name: &'static str, content: String) -> Self {
        Self {
            port_type,
            name,
            content,
        }
    }

    pub(super) fn subscribed(address: &str, now: Timestamp, ends: Timestamp) -> Self {
        let content = reference("SubscriptionReference", address)
            + &time("CurrentTime", now)
            + &time("TerminationTime", ends);
        Self::new("NotificationProducer", "SubscribeResponse", content)
    }

    pub(super) fn renewed(now: Timestamp, ends: Timestamp) -> Self {
        Self::new(
            "SubscriptionManager",
            "RenewResponse",
            time("TerminationTime", ends) + &time("CurrentTime", now),
        )
    }

    pub(super) fn pull_point_created(address: &str) -> Self {
        Self::new(
            "CreatePullPoint",
            "CreatePullPointResponse",
            reference("PullPoint", address),
        )
    }

    pub(super) fn messages(notifications: String) -> Self {
        Self::new("PullPoint", "GetMessagesResponse", notifications)
    }

    pub(super) fn notify(notification: String) -> Self {
        Self::new("NotificationConsumer", "Notify", notification)
    }

    pub(super) fn action(&self) -> String {
        format!("{ACTIONS}/{}/{}", self.port_type, self.name)
    }

    pub(super) fn element(&self) -> String {
        let Self { name, content, .. } = self;
        format!(
            "<wsnt:{name} xmlns:wsnt=\"{NOTIFICATION}\" xmlns:wsa=\"{ADDRESSING}\">{content}</wsnt:{name}>"
        )
    }

    /// Writes the envelope. `relates_to` is the WS-Addressing message id of the request.
    pub(super) fn envelope(&self, version: Version, relates_to: Option<&str>) -> String {
        let mut headers = format!("<Action xmlns=\"{ADDRESSING}\">{}</Action>", self.action());
        if let Some(id) = relates_to {
            headers += &format!(
                "<RelatesTo xmlns=\"{ADDRESSING}\">{}</RelatesTo>",
                escape(id)
            );
        }
        version.envelope(&headers, &self.element())
    }
}

fn reference(name: &str, address: &str) -> String {
    format!(
        "<wsnt:{name}><wsa:Address>{}</wsa:Address></wsnt:{name}>",
        escape(address)
    )
}

fn date_time(time: Timestamp) -> jiff::Timestamp {
    jiff::Timestamp::from_millisecond(time.0.cast_signed()).unwrap_or(jiff::Timestamp::MAX)
}

fn time(name: &str, time: Timestamp) -> String {
    format!("<wsnt:{name}>{}</wsnt:{name}>", date_time(time))
}

/// Writes the `NotificationMessage` that delivers `message` to the subscription at `address`.
pub(super) fn notification(address: &str, topic: &Destination, message: &Message) -> String {
    format!(
        "<wsnt:NotificationMessage>{}<wsnt:Topic Dialect=\"{SIMPLE_DIALECT}\">{}</wsnt:Topic>\
         <wsnt:Message>{}</wsnt:Message></wsnt:NotificationMessage>",
        reference("SubscriptionReference", address),
        escape(topic.name()),
        payload(&mapping::encode_body(message.body()).1),
    )
}

/// Returns a body as one element. Only a well-formed body is inserted as it is, so that a publisher
/// cannot forge the XML around it.
fn payload(body: &[u8]) -> String {
    let (wrapper, content) = match str::from_utf8(body) {
        Ok(text) if text.len() <= MAX_XML_BYTES && xml::is_text(text) => {
            match xml::parse(text, 1) {
                Ok(root) => return root.to_document(),
                Err(_) => ("Text", escape(text)),
            }
        }
        _ => ("Base64", BASE64_STANDARD.encode(body)),
    };
    format!("<{wrapper} xmlns=\"{WRAPPERS}\">{content}</{wrapper}>")
}

/// Creates a fault whose detail is the WS-BaseFaults element `name`, which has the prefix `wsnt` or
/// `wsrf-r`.
pub(super) fn fault(name: &str, now: Timestamp, reason: &str) -> Fault {
    // The schema requires these elements.
    let extra = match name {
        "wsnt:InvalidFilterFault" => {
            "<wsnt:UnknownFilter>wsnt:Filter</wsnt:UnknownFilter>".to_owned()
        }
        _ if name.ends_with("TerminationTimeFault") => time("MinimumTime", now),
        _ => String::new(),
    };
    let detail = format!(
        "<{name} xmlns:wsnt=\"{NOTIFICATION}\" xmlns:wsrf-r=\"http://docs.oasis-open.org/wsrf/r-2\" \
         xmlns:bf=\"http://docs.oasis-open.org/wsrf/bf-2\"><bf:Timestamp>{}</bf:Timestamp>{extra}</{name}>",
        date_time(now)
    );
    Fault {
        detail,
        ..Fault::new(FaultCode::Sender, reason)
    }
}

pub(super) fn status(fault: &Fault, version: Version) -> StatusCode {
    match (fault.code, version) {
        (FaultCode::Sender, Version::V12) => StatusCode::BAD_REQUEST,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_well_formed_body_is_inserted_unescaped() {
        assert_eq!(payload(b"<?xml version='1.0'?><a>1</a>"), "<a>1</a>");
        assert_eq!(
            payload(b"</a><a>"),
            "<Text xmlns=\"urn:corriere:wsn\">&lt;/a&gt;&lt;a&gt;</Text>"
        );
        assert_eq!(
            payload(b"\0"),
            "<Base64 xmlns=\"urn:corriere:wsn\">AA==</Base64>"
        );
    }
}
