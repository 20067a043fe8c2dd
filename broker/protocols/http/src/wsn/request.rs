//! Reads the operation in a SOAP request.

use std::time::Duration;

use corriere_broker_net::mapping::excerpt;
use corriere_core::soap::{Envelope, Fault, FaultCode};
use corriere_core::xml::{self, Element};
use corriere_core::{Destination, Timestamp};
use jiff::{Span, SpanRelativeTo};

use super::response::{ADDRESSING, NOTIFICATION, SIMPLE_DIALECT, fault};

/// The number of levels from an operation down to the payload of a notification.
pub(super) const LEVELS: usize = 4;
/// The maximum number of notifications in a request or a response.
const MAX_NOTIFICATIONS: usize = 100;
const MAX_TOPIC_BYTES: usize = 1_024;
const DEFAULT_LIFETIME: Duration = Duration::from_secs(3_600);
const MAX_LIFETIME: Duration = Duration::from_secs(24 * 3_600);
const CONCRETE_DIALECT: &str = "http://docs.oasis-open.org/wsn/t-1/TopicExpression/Concrete";

#[derive(Debug)]
pub(super) enum Operation {
    /// The topic and the payload of each notification.
    Notify(Vec<(Destination, String)>),
    Subscribe {
        consumer: String,
        topic: Destination,
        ends: Timestamp,
    },
    Renew {
        ends: Timestamp,
    },
    Unsubscribe,
    CreatePullPoint,
    GetMessages {
        maximum: usize,
    },
    DestroyPullPoint,
}

fn invalid(reason: impl std::fmt::Display) -> Fault {
    Fault::new(FaultCode::Sender, reason)
}

pub(super) fn read(envelope: &Envelope<'_>, now: Timestamp) -> Result<Operation, Fault> {
    let request = envelope
        .payload(&[ADDRESSING])?
        .ok_or_else(|| invalid("the body is empty"))?;
    let child = |name: &str| request.child(NOTIFICATION, name);
    match (&*request.namespace, request.name) {
        (NOTIFICATION, "Notify") => read_notify(request, now),
        (NOTIFICATION, "Subscribe") => read_subscribe(request, now),
        (NOTIFICATION, "Renew") => {
            let ends = read_termination(
                child("TerminationTime"),
                now,
                "wsnt:UnacceptableTerminationTimeFault",
            )?;
            Ok(Operation::Renew { ends })
        }
        (NOTIFICATION, "Unsubscribe") => Ok(Operation::Unsubscribe),
        (NOTIFICATION, "CreatePullPoint") => Ok(Operation::CreatePullPoint),
        (NOTIFICATION, "GetMessages") => {
            let maximum: usize = match child("MaximumNumber") {
                Some(number) => number
                    .text
                    .trim()
                    .parse()
                    .map_err(|_| invalid("`MaximumNumber` is not a number"))?,
                None => MAX_NOTIFICATIONS,
            };
            Ok(Operation::GetMessages {
                maximum: maximum.min(MAX_NOTIFICATIONS),
            })
        }
        (NOTIFICATION, "DestroyPullPoint") => Ok(Operation::DestroyPullPoint),
        (namespace, name) => Err(invalid(format!(
            "operation `{}` of namespace `{}` is not supported",
            excerpt(name),
            excerpt(namespace)
        ))),
    }
}

fn read_notify(request: &Element<'_>, now: Timestamp) -> Result<Operation, Fault> {
    if !(1..=MAX_NOTIFICATIONS).contains(&request.children.len()) {
        return Err(invalid(format!(
            "`Notify` must have 1 to {MAX_NOTIFICATIONS} messages"
        )));
    }

    let mut notifications = Vec::new();
    for holder in &request.children {
        let (Some(topic), Some(message)) = (
            holder.child(NOTIFICATION, "Topic"),
            holder.child(NOTIFICATION, "Message"),
        ) else {
            return Err(invalid(
                "each `NotificationMessage` needs a `Topic` and a `Message`",
            ));
        };
        let ([payload], "") = (message.children.as_slice(), message.text.trim()) else {
            return Err(invalid("`Message` must contain exactly one element"));
        };
        notifications.push((read_topic(topic, now)?, payload.to_document()));
    }
    Ok(Operation::Notify(notifications))
}

fn read_subscribe(request: &Element<'_>, now: Timestamp) -> Result<Operation, Fault> {
    let child = |name: &str| request.child(NOTIFICATION, name);
    let reference =
        child("ConsumerReference").ok_or_else(|| invalid("`ConsumerReference` is missing"))?;
    let address = reference
        .child(ADDRESSING, "Address")
        .ok_or_else(|| invalid("`Address` is missing"))?;
    if reference
        .child(ADDRESSING, "ReferenceParameters")
        .is_some_and(|it| !it.children.is_empty())
    {
        let reason =
            "`ReferenceParameters` are not supported; identify the consumer in its address";
        return Err(fault("wsnt:SubscribeCreationFailedFault", now, reason));
    }

    if child("SubscriptionPolicy").is_some_and(|it| !it.children.is_empty()) {
        return Err(fault(
            "wsnt:UnsupportedPolicyRequestFault",
            now,
            "subscription policies are not supported",
        ));
    }

    let topic = match child("Filter").map(|filter| filter.children.as_slice()) {
        Some([topic]) if topic.is(NOTIFICATION, "TopicExpression") => read_topic(topic, now)?,
        _ => {
            return Err(fault(
                "wsnt:InvalidFilterFault",
                now,
                "the filter must be one `TopicExpression`",
            ));
        }
    };
    let ends = read_termination(
        child("InitialTerminationTime"),
        now,
        "wsnt:UnacceptableInitialTerminationTimeFault",
    )?;
    Ok(Operation::Subscribe {
        consumer: address.text.trim().to_owned(),
        topic,
        ends,
    })
}

/// Maps a topic expression such as `tns:orders/eu` to the topic `orders.eu`.
fn read_topic(expression: &Element<'_>, now: Timestamp) -> Result<Destination, Fault> {
    if !matches!(
        expression.attribute("", "Dialect"),
        None | Some(SIMPLE_DIALECT | CONCRETE_DIALECT)
    ) {
        let reason = "only the `Simple` and `Concrete` topic dialects are supported";
        return Err(fault(
            "wsnt:TopicExpressionDialectUnknownFault",
            now,
            reason,
        ));
    }

    let path = expression.text.trim();
    let rejected = |reason: &str| {
        fault(
            "wsnt:InvalidTopicExpressionFault",
            now,
            &format!("invalid topic `{}`: {reason}", excerpt(path)),
        )
    };
    if path.len() > MAX_TOPIC_BYTES {
        return Err(rejected("the name is too long"));
    }

    let names: Vec<_> = path
        .split('/')
        .map(|step| step.split_once(':').map_or(step, |(_, name)| name))
        .collect();
    // This also excludes the syntax of wildcards, composite destinations and destination options.
    if !names.iter().all(|name| xml::is_name(name)) {
        return Err(rejected("expected XML names, separated by `/`"));
    }
    Destination::topic(&names.join(".")).map_err(|error| rejected(&error.to_string()))
}

fn read_termination(
    element: Option<&Element<'_>>,
    now: Timestamp,
    fault_name: &str,
) -> Result<Timestamp, Fault> {
    let Some(element) = element else {
        return Ok(now.saturating_add(DEFAULT_LIFETIME));
    };
    match parse_time(element.text.trim(), now) {
        Some(ends) if ends > now && ends.since(now) <= MAX_LIFETIME => Ok(ends),
        _ => Err(fault(
            fault_name,
            now,
            "the termination time must be within the next 24 hours",
        )),
    }
}

/// Parses an `xsd:duration` from `now`, or an `xsd:dateTime`, which is in UTC unless it has an
/// offset.
fn parse_time(text: &str, now: Timestamp) -> Option<Timestamp> {
    if text.starts_with('P') {
        let duration = text
            .parse::<Span>()
            .ok()?
            .to_duration(SpanRelativeTo::days_are_24_hours())
            .ok()?;
        return Some(now.saturating_add(Duration::try_from(duration).ok()?));
    }
    let time = text
        .parse::<jiff::Timestamp>()
        .or_else(|_| format!("{text}Z").parse())
        .ok()?;
    u64::try_from(time.as_millisecond()).ok().map(Timestamp)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn termination_time_is_a_duration_or_a_date() {
        for text in [
            "PT1M",
            "P0Y0M0DT0H1M0.000S",
            "1970-01-01T00:01:01",
            "1970-01-01T01:01:01+01:00",
        ] {
            assert_eq!(
                parse_time(text, Timestamp(1_000)),
                Some(Timestamp(61_000)),
                "{text}"
            );
        }
        for text in ["", "P", "-PT1M", "P1Y", "1969-01-01T00:00:00Z"] {
            assert_eq!(parse_time(text, Timestamp(1_000)), None, "{text}");
        }
    }
}
