//! Converts between MQTT topics and destinations.
//!
//! As in ActiveMQ, `/`, `+` and `#` trade places with `.`, `*` and `>`. What a destination name
//! cannot contain is percent-encoded, so that different topics never become the same destination.

use std::sync::Arc;

use corriere_broker_net::mapping::excerpt;
use corriere_core::{Destination, DestinationKind};

use crate::error::{Code, Error, Result};

/// The start of the topic name of a destination that is not a permanent topic. The scheme and the
/// name follow.
const OTHER_KIND_PREFIX: &str = "$corriere/";
const SHARED_PREFIX: &str = "$share/";

const ESCAPES: [(&str, char); 5] = [
    ("%2C", ','),
    ("%3F", '?'),
    ("%3A", ':'),
    ("%20", ' '),
    ("%25", '%'),
];

/// Parses the topic of a message, or its response topic.
pub(crate) fn parse_name(topic: &str) -> Result<Destination> {
    let invalid = |reason: &str| {
        Error::new(
            Code::InvalidTopic,
            format!("invalid topic `{}`: {reason}", excerpt(topic)),
        )
    };
    if topic.contains(['+', '#']) {
        return Err(invalid("only a filter can have wildcards"));
    }

    let (mut kind, mut levels) = (DestinationKind::Topic, topic);
    if let Some((scheme, rest)) = topic
        .strip_prefix(OTHER_KIND_PREFIX)
        .and_then(|it| it.split_once('/'))
    {
        let kinds = [
            DestinationKind::Queue,
            DestinationKind::TemporaryQueue,
            DestinationKind::TemporaryTopic,
        ];
        if let Some(other) = kinds.into_iter().find(|it| it.scheme() == scheme) {
            (kind, levels) = (other, rest);
        }
    }
    Destination::parse(&to_segments(levels), kind).map_err(|error| invalid(&error.to_string()))
}

/// Parses a topic filter. Also returns the group of a shared subscription.
pub(crate) fn parse_filter(filter: &str) -> Result<(Destination, Option<Arc<str>>)> {
    let invalid = |reason: &str| {
        Error::new(
            Code::InvalidFilter,
            format!("invalid filter `{}`: {reason}", excerpt(filter)),
        )
    };
    let (mut group, mut levels): (Option<Arc<str>>, &str) = (None, filter);
    if let Some(rest) = filter.strip_prefix(SHARED_PREFIX) {
        let (name, rest) = rest.split_once('/').unwrap_or_default();
        if !(1..=Destination::MAXIMUM_NAME_BYTES).contains(&name.len())
            || name.contains(['+', '#'])
            || name.contains(char::is_control)
        {
            return Err(invalid("expected `$share/GROUP/FILTER`"));
        }
        (group, levels) = (Some(name.into()), rest);
    }

    if levels
        .split('/')
        .any(|level| level.len() > 1 && level.contains(['+', '#']))
    {
        return Err(invalid("a wildcard must be a whole level"));
    }
    let topic =
        Destination::topic(&to_segments(levels)).map_err(|error| invalid(&error.to_string()))?;
    Ok((topic, group))
}

fn to_segments(levels: &str) -> String {
    let mut name = String::with_capacity(levels.len());
    for (number, level) in levels.split('/').enumerate() {
        if number > 0 {
            name.push('.');
        }
        for (index, character) in level.char_indices() {
            let rest = &level[index..];
            match character {
                '.' => name.push('/'),
                '+' => name.push('*'),
                '*' => name.push('+'),
                '#' => name.push('>'),
                '>' => name.push('#'),
                ',' => name.push_str("%2C"),
                '?' => name.push_str("%3F"),
                // This would become `://`.
                ':' if rest.starts_with(":..") => name.push_str("%3A"),
                ' ' if index == 0 || rest.len() == 1 => name.push_str("%20"),
                '%' if escape_at(rest).is_some() => name.push_str("%25"),
                other => name.push(other),
            }
        }
    }
    name
}

/// Returns the MQTT topic of a destination. The inverse of [`parse_name`].
pub(crate) fn name_of(destination: &Destination) -> String {
    let mut rest = destination.name();
    let mut topic = match destination.kind() {
        DestinationKind::Topic => String::with_capacity(rest.len()),
        kind => format!("{OTHER_KIND_PREFIX}{}/", kind.scheme()),
    };
    while let Some(character) = rest.chars().next() {
        if character == '%'
            && let Some((escape, original)) = escape_at(rest)
        {
            topic.push(original);
            rest = &rest[escape.len()..];
            continue;
        }
        match character {
            '.' => topic.push('/'),
            '/' => topic.push('.'),
            '+' => topic.push('*'),
            '#' => topic.push('>'),
            // Part of a JMS name, as in `a*b`. MQTT allows no wildcard character in a topic.
            '*' => topic.push_str("%2A"),
            '>' => topic.push_str("%3E"),
            other => topic.push(other),
        }
        rest = &rest[character.len_utf8()..];
    }
    topic
}

fn escape_at(text: &str) -> Option<(&'static str, char)> {
    ESCAPES
        .into_iter()
        .find(|(escape, _)| text.starts_with(escape))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_map_as_in_activemq_and_back() {
        for (topic, destination) in [
            ("sensors/kitchen/temp", "topic://sensors.kitchen.temp"),
            ("/v1.2//*/>", "topic://.v1/2..+.#"),
            ("a,b?c/50%", "topic://a%2Cb%3Fc.50%"),
            (" a b /%2C/x:..y", "topic://%20a b%20.%252C.x%3A//y"),
            ("$corriere/queue/orders/eu", "queue://orders.eu"),
            ("$corriere/temp-queue/ID:1-a:2", "temp-queue://ID:1-a:2"),
        ] {
            let parsed = parse_name(topic).unwrap();
            assert_eq!(parsed.to_string(), destination);
            assert_eq!(name_of(&parsed), topic);
        }
    }

    #[test]
    fn filters_have_wildcards_and_groups() {
        let (topic, group) = parse_filter("$share/workers/+/jobs/#").unwrap();
        assert_eq!(
            (topic.name(), group.as_deref()),
            ("*.jobs.>", Some("workers"))
        );
        for filter in [
            "",
            "a/#/b",
            "a+/b",
            "a/b#",
            "$share/workers",
            "$share//a",
            "$share/+/a",
            "a\0",
        ] {
            assert!(parse_filter(filter).is_err(), "{filter:?}");
        }
        for topic in ["", "a/+", "#", "a\0"] {
            assert!(parse_name(topic).is_err(), "{topic:?}");
        }
    }
}
