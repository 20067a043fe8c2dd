//! Names that refer to more than one destination: wildcards, composites and virtual topics.

use easy_ext::ext;

use super::options::Options;
use super::{Destination, DestinationError, DestinationKind, check_name, invalid_name};

/// The syntactic form of a destination name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Physical,
    Wildcard,
    Composite,
}

impl Destination {
    /// Creates a destination from a valid name that contains no comma.
    pub(super) fn single(kind: DestinationKind, name: &str) -> Self {
        let is_wildcard = name.split('.').any(|segment| matches!(segment, "*" | ">"));
        let form = if is_wildcard {
            Form::Wildcard
        } else {
            Form::Physical
        };
        Self {
            kind,
            form,
            name: name.into(),
            options: Options::default(),
            is_reply_address: false,
        }
    }

    /// Parses a comma-separated list of names. A name without a scheme has the kind `default`.
    ///
    /// The result takes the kind of its first member, so that its name never starts with a scheme
    /// and can be parsed again.
    pub(super) fn parse_composite(
        default: DestinationKind,
        text: &str,
    ) -> Result<Self, DestinationError> {
        let mut members: Vec<Self> = Vec::new();
        let mut joined = String::new();

        for part in text.split(',').map(str::trim) {
            let (kind, name) = DestinationKind::split(part).unwrap_or((default, part));
            if kind.is_temporary() || default.is_temporary() {
                return Err(invalid_name(
                    text,
                    "a temporary destination cannot be part of a composite",
                ));
            }
            if name.is_empty() {
                return Err(invalid_name(text, "a member of the composite is empty"));
            }
            check_name(name)?;

            let member = Self::single(kind, name);
            match members.first() {
                _ if members.contains(&member) => continue,
                None => joined.push_str(name),
                Some(first) if first.kind == kind => joined.extend([",", name]),
                Some(_) => joined.extend([",", kind.scheme(), "://", name]),
            }
            if joined.len() > Self::MAXIMUM_NAME_BYTES {
                return Err(invalid_name(text, "it is longer than 1,024 bytes"));
            }
            members.push(member);
        }

        let first = members.swap_remove(0);
        Ok(if members.is_empty() {
            first
        } else {
            Self {
                form: Form::Composite,
                name: joined.into(),
                ..first
            }
        })
    }

    /// Returns `true` if this is a single queue or topic, rather than a wildcard or composite
    /// destination.
    #[must_use]
    pub fn is_physical(&self) -> bool {
        self.form == Form::Physical
    }

    /// Returns `true` for a list of destinations, such as `orders,topic://audit`.
    #[must_use]
    pub fn is_composite(&self) -> bool {
        self.form == Form::Composite
    }

    /// Returns `true` if the name has a `*` or `>` segment. A composite destination is a wildcard
    /// if any of its members is.
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        !self.is_physical() && self.members().any(|member| member.form == Form::Wildcard)
    }

    /// Returns the members of a composite destination. Any other destination yields only itself.
    pub fn members(&self) -> impl Iterator<Item = Self> {
        let parts = self
            .is_composite()
            .then(|| self.name.split(','))
            .into_iter()
            .flatten();
        let members = parts.map(|part| {
            let (kind, name) = DestinationKind::split(part).unwrap_or((self.kind, part));
            Self::single(kind, name)
        });
        members.chain((!self.is_composite()).then(|| self.clone()))
    }

    /// Returns `true` if the physical destination `other` is this destination, is one of its
    /// members, or matches its wildcards.
    ///
    /// ```
    /// use corriere::core::Destination;
    ///
    /// fn main() -> Result<(), corriere::core::DestinationError> {
    ///     let sources = Destination::queue("orders.*,returns")?;
    ///     assert!(sources.includes(&Destination::queue("orders.eu")?));
    ///     assert!(!sources.includes(&Destination::queue("orders.eu.de")?));
    ///     Ok(())
    /// }
    /// ```
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        self.members()
            .any(|member| member.kind == other.kind && covers(&member.name, &other.name))
    }
}

/// The methods of [`Destination`] that only Corriere's own crates call.
#[ext(DestinationRoutingInternals)]
pub impl Destination
where
    Self: Sized,
{
    /// Returns the default dead-letter queue for this destination. A consumer or the broker's
    /// configuration can name a different queue.
    ///
    /// # Errors
    /// Fails if the name would be too long.
    fn default_dead_letter_queue(&self) -> Result<Self, DestinationError> {
        Self::queue(&format!(
            "DLQ.{}{}",
            if self.is_topic() { "topic." } else { "" },
            self.name()
        ))
    }

    /// Splits a topic named `EXCHANGE/KEY`, which is Spring AMQP's notation for an address on
    /// RabbitMQ.
    fn exchange_and_key(&self) -> Option<(&str, &str)> {
        if self.kind == DestinationKind::Topic {
            self.name.split_once('/')
        } else {
            None
        }
    }

    /// Returns the same [exchange](Self::exchange_and_key) with another key.
    fn with_routing_key(&self, key: &str) -> Result<Self, DestinationError> {
        let Some((exchange, _)) = self.exchange_and_key() else {
            return Err(invalid_name(
                &self.name,
                "`routing_key` needs an exchange, such as `topic://shop/`",
            ));
        };
        if key.contains([',', '?']) {
            return Err(invalid_name(key, "a routing key cannot contain `,` or `?`"));
        }
        Self::topic(&format!("{exchange}/{key}"))
    }

    /// Returns `true` if at least one queue or topic name matches both this destination and
    /// `other`.
    fn overlaps(&self, other: &Self) -> bool {
        if self.is_composite() || other.is_composite() {
            return self
                .members()
                .any(|member| other.members().any(|other| member.overlaps(&other)));
        }
        self.kind == other.kind && overlap(&self.name, &other.name)
    }

    /// Returns the virtual topic whose messages the broker copies to this queue:
    /// `VirtualTopic.orders` for `Consumer.billing.VirtualTopic.orders`.
    ///
    /// If the queue name contains wildcards, the returned topic covers the virtual topics of all
    /// matching queues. Returns `None` if this destination is composite or is not a consumer queue
    /// of a virtual topic.
    fn virtual_topic(&self) -> Option<Self> {
        if self.kind != DestinationKind::Queue
            || self.is_composite()
            || !overlap("Consumer.*.VirtualTopic.*.>", &self.name)
        {
            return None;
        }
        let suffix = self.name.splitn(4, '.').nth(3).unwrap_or(">");
        Some(Self::single(
            DestinationKind::Topic,
            &format!("VirtualTopic.{suffix}"),
        ))
    }
}

/// Returns `true` if `pattern` matches every name that `other` matches.
pub(crate) fn covers(pattern: &str, other: &str) -> bool {
    let mut others = other.split('.');
    for segment in pattern.split('.') {
        match (segment, others.next()) {
            (">", _) => return true,
            (_, None | Some(">")) => return false,
            (_, Some(other)) if segment != "*" && segment != other => return false,
            _ => {}
        }
    }
    others.next().is_none()
}

/// Returns `true` if at least one name matches both patterns.
fn overlap(left: &str, right: &str) -> bool {
    let mut left = left.split('.');
    let mut right = right.split('.');
    loop {
        match (left.next(), right.next()) {
            (Some(">"), _) | (_, Some(">")) | (None, None) => return true,
            (Some(left), Some(right)) if left == right || left == "*" || right == "*" => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canonical_name_of_a_composite_parses_back_to_the_same_destination() {
        for (text, canonical, members) in [
            (
                "a, b ,topic://c",
                "queue://a,b,topic://c",
                "[queue://a, queue://b, topic://c]",
            ),
            (
                "topic://a,b",
                "topic://a,queue://b",
                "[topic://a, queue://b]",
            ),
            ("a,queue://a", "queue://a", "[queue://a]"),
        ] {
            let composite = Destination::queue(text).unwrap();
            assert_eq!(composite.to_string(), canonical);
            assert_eq!(
                format!("{:?}", composite.members().collect::<Vec<_>>()),
                members
            );
            assert_eq!(
                Destination::parse(composite.name(), composite.kind()),
                Ok(composite)
            );
        }
    }

    #[test]
    fn pattern_containment_and_overlap_checks_agree_with_brute_force() {
        let patterns = [
            "a", "a.b", "a.*", "*.b", "b.*", "*", "*.*", "a.>", "a.*.>", "a.b.>", "*.b.>", ">",
        ];
        let names = [
            "a", "b", "a.a", "a.b", "b.a", "b.b", "c.b", "a.a.a", "a.b.a", "b.b.a",
        ];
        for (left, right) in patterns
            .iter()
            .flat_map(|left| patterns.map(|right| (*left, right)))
        {
            let mut shared = names
                .iter()
                .filter(|it| covers(right, it))
                .map(|it| covers(left, it));
            assert_eq!(
                covers(left, right),
                shared.clone().all(|it| it),
                "{left} covers {right}"
            );
            assert_eq!(
                overlap(left, right),
                shared.any(|it| it),
                "{left} overlaps {right}"
            );
        }
    }

    #[test]
    fn virtual_topic_is_derived_from_the_consumer_queue_name() {
        for (queue, topic) in [
            ("Consumer.a.VirtualTopic.x.y", Some("VirtualTopic.x.y")),
            ("*.a.*.x", Some("VirtualTopic.x")),
            ("Consumer.>", Some("VirtualTopic.>")),
            ("Consumer.a.VirtualTopic", None),
            ("Consumer.a.b.VirtualTopic.x", None),
            ("orders.>", None),
        ] {
            let found = Destination::queue(queue).unwrap().virtual_topic();
            assert_eq!(found.as_ref().map(Destination::name), topic, "{queue}");
        }
    }
}
