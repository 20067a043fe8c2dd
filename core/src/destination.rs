//! Queues and topics, identified by their physical names.

mod options;
mod recent;
pub(crate) mod routing;

pub use options::MAXIMUM_PREFETCH;
pub(crate) use routing::covers;

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;

use easy_ext::ext;
use thiserror::Error;

use self::options::Options;
use self::routing::Form;
use crate::nearest::did_you_mean;
use crate::text::sanitize;

/// The type of a destination: queue or topic, permanent or temporary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DestinationKind {
    /// Each message goes to one consumer.
    Queue,
    /// Each message goes to every subscription.
    Topic,
    /// A queue owned by the connection that created it.
    TemporaryQueue,
    /// A topic owned by the connection that created it.
    TemporaryTopic,
}

impl DestinationKind {
    const ALL: [Self; 4] = [
        Self::Queue,
        Self::Topic,
        Self::TemporaryQueue,
        Self::TemporaryTopic,
    ];

    /// Returns the URL scheme: `queue`, `topic`, `temp-queue` or `temp-topic`.
    #[must_use]
    pub fn scheme(self) -> &'static str {
        match self {
            Self::Queue => "queue",
            Self::Topic => "topic",
            Self::TemporaryQueue => "temp-queue",
            Self::TemporaryTopic => "temp-topic",
        }
    }

    /// Splits a string such as `topic://prices` into the destination kind and name.
    ///
    /// Returns `None` if the string does not start with a known scheme.
    #[must_use]
    pub fn split(text: &str) -> Option<(Self, &str)> {
        let mut kinds = Self::ALL.into_iter();
        kinds.find_map(|kind| Some((kind, text.strip_prefix(kind.scheme())?.strip_prefix("://")?)))
    }

    /// Returns `true` for temporary queues and topics.
    #[must_use]
    pub fn is_temporary(self) -> bool {
        matches!(self, Self::TemporaryQueue | Self::TemporaryTopic)
    }
}

/// A queue or topic, with its destination options.
///
/// The string form is `queue://orders` or `topic://prices`. A bare name denotes a queue. Equality
/// compares the kind and the name, byte by byte, and ignores options.
///
/// The *physical name* is the name without its scheme and options. It is never normalised. A name
/// is rejected if it exceeds [`Destination::MAXIMUM_NAME_BYTES`], has leading or trailing
/// whitespace, or contains a control character or `://`.
///
/// A destination can also refer to several queues or topics:
///
/// - A *composite* destination lists its [members](Destination::members), as in `a,b,topic://c`. It
///   has the kind of its first member. Repeated members and whitespace around the commas are
///   removed.
/// - A *wildcard* destination is for consumers only. `*` matches one dot-separated segment, and a
///   trailing `>` matches zero or more segments.
///
/// ```
/// use corriere::core::{Destination, DestinationKind};
///
/// fn main() -> Result<(), corriere::core::DestinationError> {
///     let orders: Destination = "queue://orders?consumer.prefetchSize=10".parse()?;
///     assert_eq!(orders, Destination::queue("orders")?);
///     assert_eq!(orders.to_string(), "queue://orders");
///     assert!(Destination::parse("prices", DestinationKind::Topic)?.is_topic());
///     Ok(())
/// }
/// ```
#[derive(Clone)]
pub struct Destination {
    kind: DestinationKind,
    form: Form,
    name: Arc<str>,
    options: Options,
    is_reply_address: bool,
}

impl Destination {
    /// Maximum length of a destination name in UTF-8 bytes.
    ///
    /// A `DLQ.` or `DLQ.topic.` prefix does not count towards the limit, so that every destination
    /// can have its own dead-letter queue.
    pub const MAXIMUM_NAME_BYTES: usize = 1_024;

    /// Creates a queue destination. `name` may include options, as in
    /// `orders?consumer.prefetchSize=10`.
    ///
    /// # Errors
    /// Fails if the name or an option is invalid.
    pub fn queue(name: &str) -> Result<Self, DestinationError> {
        Self::new(DestinationKind::Queue, name)
    }

    /// Creates a topic destination. `name` may include options.
    ///
    /// # Errors
    /// Fails if the name or an option is invalid.
    pub fn topic(name: &str) -> Result<Self, DestinationError> {
        Self::new(DestinationKind::Topic, name)
    }

    /// Creates a temporary destination with the given name.
    ///
    /// Intended for providers: applications use
    /// [`Session::create_temporary_queue`](crate::Session::create_temporary_queue).
    ///
    /// # Errors
    /// Fails if the name or an option is invalid.
    pub fn temporary(kind: DestinationKind, name: &str) -> Result<Self, DestinationError> {
        let kind = match kind {
            DestinationKind::Queue | DestinationKind::TemporaryQueue => {
                DestinationKind::TemporaryQueue
            }
            DestinationKind::Topic | DestinationKind::TemporaryTopic => {
                DestinationKind::TemporaryTopic
            }
        };
        Self::new(kind, name)
    }

    /// Parses a name with an optional scheme (`queue://`, `topic://`, `temp-queue://` or
    /// `temp-topic://`).
    ///
    /// If there is no scheme, `default` determines the destination kind.
    ///
    /// # Errors
    /// Fails if the name or an option is invalid.
    pub fn parse(text: &str, default: DestinationKind) -> Result<Self, DestinationError> {
        let (kind, name) = DestinationKind::split(text).unwrap_or((default, text));
        Self::new(kind, name)
    }

    fn new(kind: DestinationKind, text: &str) -> Result<Self, DestinationError> {
        if let Some(destination) = recent::find(kind, text) {
            return Ok(destination);
        }

        let (name, options) = text
            .split_once('?')
            .map_or((text, None), |(name, options)| (name, Some(options)));
        let destination = if name.contains(',') {
            Self::parse_composite(kind, name)?
        } else {
            check_name(name)?;
            Self::single(kind, name)
        };
        if kind.is_temporary() && destination.is_wildcard() {
            return Err(invalid_name(
                name,
                "a temporary destination cannot have a wildcard",
            ));
        }

        let Some(options) = options else {
            recent::remember(&destination);
            return Ok(destination);
        };
        Ok(Self {
            options: Options::parse(name, options)?,
            ..destination
        })
    }

    /// Returns the kind of this destination.
    #[must_use]
    pub fn kind(&self) -> DestinationKind {
        self.kind
    }

    /// Returns `true` for a topic or temporary topic.
    #[must_use]
    pub fn is_topic(&self) -> bool {
        matches!(
            self.kind,
            DestinationKind::Topic | DestinationKind::TemporaryTopic
        )
    }

    /// Returns `true` for a temporary queue or topic.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        self.kind.is_temporary()
    }

    /// Returns the physical name, without scheme or options.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }
}

/// The methods of [`Destination`] that only Corriere's own crates call.
#[ext(DestinationInternals)]
#[doc(hidden)]
pub impl Destination {
    /// Returns the name without copying it, for use as a map key.
    fn shared_name(&self) -> Arc<str> {
        Arc::clone(&self.name)
    }

    /// Returns `true` if this destination is the `JMSReplyTo` of a received message, or a clone of
    /// that header.
    ///
    /// A send to a reply address never creates the destination.
    fn is_reply_address(&self) -> bool {
        self.is_reply_address
    }

    /// Makes this a [reply address](Self::is_reply_address).
    #[inline]
    fn mark_reply_address(&mut self) {
        self.is_reply_address = true;
    }

    /// Returns the `consumer.prefetchSize` option, if set.
    fn consumer_prefetch(&self) -> Option<u32> {
        self.options.consumer_prefetch
    }

    /// Returns the `consumer.exclusive` option.
    ///
    /// An exclusive consumer receives all of a queue's messages while the other consumers stand by.
    /// Default: `false`.
    fn consumer_exclusive(&self) -> bool {
        self.options.consumer_exclusive.unwrap_or(false)
    }

    /// Returns the `consumer.priority` option. A queue dispatches to higher-priority consumers
    /// first. Default: 0.
    fn consumer_priority(&self) -> i8 {
        self.options.consumer_priority.unwrap_or(0)
    }

    /// Returns the `consumer.retroactive` option.
    ///
    /// A retroactive consumer that creates a subscription first receives the messages that the
    /// topic has retained. Default: `false`.
    fn consumer_retroactive(&self) -> bool {
        self.options.consumer_retroactive.unwrap_or(false)
    }
}

impl FromStr for Destination {
    type Err = DestinationError;

    /// Parses a destination. A name without a scheme such as `topic://` denotes a queue.
    fn from_str(text: &str) -> Result<Self, DestinationError> {
        Self::parse(text, DestinationKind::Queue)
    }
}

impl PartialEq for Destination {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        // Compare the pointers first, because `Arc<str>` compares the bytes even if both sides are
        // clones.
        self.kind == other.kind && (Arc::ptr_eq(&self.name, &other.name) || self.name == other.name)
    }
}

impl Eq for Destination {}

impl Hash for Destination {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.kind, &self.name).hash(state);
    }
}

impl PartialOrd for Destination {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Destination {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.kind, &self.name).cmp(&(other.kind, &other.name))
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.kind.scheme(), self.name)
    }
}

impl fmt::Debug for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// An error from parsing a [`Destination`].
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum DestinationError {
    /// The name is empty.
    #[error(
        "destination name is empty; expected a name such as `orders`, `queue://orders` or \
         `topic://prices`"
    )]
    Empty,
    /// The name is invalid.
    #[error("invalid destination name `{name}`: {reason}")]
    #[non_exhaustive]
    Name {
        /// The name, truncated and with control characters escaped.
        name: String,
        /// The rule that the name violates.
        reason: &'static str,
    },
    /// An option is not recognised.
    #[error("destination `{name}`: unknown option `{option}`{}", did_you_mean(.nearest.as_ref()))]
    #[non_exhaustive]
    UnknownOption {
        /// The destination name.
        name: String,
        /// The option name.
        option: String,
        /// The most similar valid option name, if any.
        nearest: Option<&'static str>,
    },
    /// An ActiveMQ option that Corriere does not support.
    #[error("destination `{name}`: option `{option}` is not supported")]
    #[non_exhaustive]
    UnsupportedOption {
        /// The destination name.
        name: String,
        /// The option name.
        option: &'static str,
    },
    /// An option has an invalid value or appears twice.
    #[error("destination `{name}`: option `{option}` is `{value}`; expected {expected}")]
    #[non_exhaustive]
    OptionValue {
        /// The destination name.
        name: String,
        /// The option name.
        option: &'static str,
        /// The rejected value.
        value: String,
        /// A description of the valid values.
        expected: &'static str,
    },
}

fn check_name(name: &str) -> Result<(), DestinationError> {
    if name.is_empty() {
        return Err(DestinationError::Empty);
    }
    validate_name(name).map_or(Ok(()), |reason| Err(invalid_name(name, reason)))
}

fn invalid_name(name: &str, reason: &'static str) -> DestinationError {
    DestinationError::Name {
        name: sanitize(name),
        reason,
    }
}

fn validate_name(name: &str) -> Option<&'static str> {
    let unprefixed = name
        .strip_prefix("DLQ.")
        .map_or(name, |rest| rest.strip_prefix("topic.").unwrap_or(rest));
    if unprefixed.len() > Destination::MAXIMUM_NAME_BYTES {
        Some("it is longer than 1,024 bytes")
    } else if name.chars().any(char::is_control) {
        Some("it contains a control character")
    } else if name.trim() != name {
        Some("it has leading or trailing whitespace")
    } else if name.contains("://") {
        Some("`://` is only allowed after queue, topic, temp-queue or temp-topic")
    } else if name.rsplit('.').skip(1).any(|segment| segment == ">") {
        Some("the wildcard `>` must be the last segment")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn unusual_but_valid_names_are_not_normalised() {
        for name in [
            "orders/eu",
            "a b",
            "名前",
            "Ü",
            "U\u{308}",
            "A",
            "a",
            "a..b",
            "../../etc/x",
            "CON",
            "a*b",
            "a.>b",
            "C:\\x",
            "#=&",
        ] {
            for kind in DestinationKind::ALL {
                let destination = Destination::parse(name, kind).unwrap();
                assert_eq!((destination.name(), destination.kind()), (name, kind));
                assert_eq!(destination.to_string().parse(), Ok(destination));
            }
        }
        assert_ne!(Destination::queue("A"), Destination::queue("a"));
        assert_ne!(Destination::queue("Ü"), Destination::queue("U\u{308}"));
    }

    #[test]
    fn reserved_or_ambiguous_destination_names_are_invalid() {
        assert_eq!(Destination::queue(""), Err(DestinationError::Empty));
        assert_eq!(
            "topic://".parse::<Destination>(),
            Err(DestinationError::Empty)
        );
        assert_eq!(
            Destination::queue("?consumer.prefetchSize=1"),
            Err(DestinationError::Empty)
        );

        for name in [
            "a,,b",
            "a,temp-queue://b",
            "a,http://b",
            "a.>.b",
            "topic://x",
            "queue://x",
            "http://x",
            " lead",
            "trail ",
            "\u{a0}lead",
            "a\nb",
            "a\0",
            "a\u{7f}b",
        ] {
            assert!(
                matches!(Destination::queue(name), Err(DestinationError::Name { .. })),
                "`{name:?}` should be rejected"
            );
        }
        assert!("http://x".parse::<Destination>().is_err());
        assert!("queue://queue://x".parse::<Destination>().is_err());
    }

    #[test]
    fn name_length_limit_excludes_dlq_prefix() {
        let longest = "a".repeat(Destination::MAXIMUM_NAME_BYTES);
        assert!(Destination::queue(&longest).is_ok());
        assert!(Destination::queue(&format!("DLQ.{longest}")).is_ok());
        assert!(Destination::queue(&format!("DLQ.topic.{longest}")).is_ok());
        for name in [
            format!("{longest}a"),
            format!("DLQ.DLQ.{longest}"),
            "名".repeat(1_000),
        ] {
            let error = Destination::queue(&name).unwrap_err().to_string();
            assert!(
                error.contains("longer than 1,024 bytes") && error.len() < 400,
                "{error}"
            );
        }
    }

    #[test]
    fn destination_equality_ignores_options() {
        let plain = Destination::queue("q").unwrap();
        let with_options = Destination::queue("q?consumer.prefetchSize=0").unwrap();
        assert_eq!(plain, with_options);
        assert_eq!(plain.cmp(&with_options), Ordering::Equal);
        assert_eq!(
            std::collections::HashSet::from([plain.clone(), with_options.clone()]).len(),
            1
        );
        assert_eq!(with_options.to_string(), "queue://q");
        assert_eq!(
            (plain.consumer_prefetch(), with_options.consumer_prefetch()),
            (None, Some(0))
        );
        assert_eq!(
            Destination::queue("q").unwrap().consumer_prefetch(),
            None,
            "options are not remembered"
        );
    }

    #[test]
    fn temporary_constructor_accepts_both_regular_and_temporary_destination_kinds() {
        let queue = Destination::temporary(DestinationKind::Queue, "ID:1-2-3:1:1").unwrap();
        assert_eq!(queue.to_string(), "temp-queue://ID:1-2-3:1:1");
        assert!(queue.is_temporary() && !queue.is_topic());
        let topic =
            Destination::temporary(DestinationKind::TemporaryTopic, "ID:1-2-3:1:2").unwrap();
        assert!(topic.is_temporary() && topic.is_topic());
    }

    proptest! {
        #[test]
        fn every_valid_destination_round_trips_through_its_string_form(text in prop::collection::vec(any::<char>(), 0..40).prop_map(String::from_iter)) {
            if let Ok(destination) = Destination::queue(&text) {
                prop_assert!(text.contains(',') || text.split('?').next() == Some(destination.name()));
                prop_assert_eq!(destination.to_string().parse(), Ok(destination));
            }
        }
    }
}
