//! Interprets the source and the target of a link according to the AMQP JMS mapping.

use corriere_core::internal::SelectorInternals;
use corriere_core::provider::{Command, SubscriptionKind};
use corriere_core::{Destination, DestinationKind, Selector};
use fe2o3_amqp_types::messaging::{Modified, Outcome, Source, TerminusDurability};
use serde_amqp::Value;
use serde_amqp::descriptor::Descriptor;
use serde_amqp::primitives::{Array, Symbol};

use crate::address::KINDS;
use crate::codec::has_symbol;
use crate::error::{Condition, Result};

pub(crate) const SHARED_SUBSCRIPTIONS: &str = "SHARED-SUBS";

const NO_LOCAL_FILTER: (u64, &str) = (0x0000_468c_0000_0003, "apache.org:no-local-filter:list");
const SELECTOR_FILTER: (u64, &str) = (0x0000_468c_0000_0004, "apache.org:selector-filter:string");

/// Returns the destination kind that is named in the capabilities of a link's source or target, if
/// any.
pub(super) fn requested_kind(capabilities: Option<&Array<Symbol>>) -> Option<DestinationKind> {
    KINDS
        .iter()
        .find(|(_, name)| has_symbol(capabilities, name))
        .map(|(kind, _)| *kind)
}

/// Rejects a `modified` outcome that carries message annotations, because the broker cannot change
/// a stored message.
pub(super) fn check_outcome(outcome: Option<&Outcome>) -> Result<()> {
    match outcome {
        Some(Outcome::Modified(Modified {
            message_annotations: Some(annotations),
            ..
        })) if !annotations.is_empty() => Err(Condition::NOT_IMPLEMENTED
            .error("the `message-annotations` of a `modified` outcome are not supported")),
        _ => Ok(()),
    }
}

#[derive(Default)]
pub(super) struct Filters {
    pub(super) selector: Option<Selector>,
    pub(super) no_local: bool,
}

impl Filters {
    /// Reads the filters of `source`. An unknown filter is an error, because the client would
    /// otherwise consume messages that it did not ask for.
    pub(super) fn parse(source: &Source) -> Result<Self> {
        let mut filters = Self::default();
        for (name, filter) in source.filter.iter().flatten() {
            if let Some(Value::String(text)) = filter_value(filter, SELECTOR_FILTER)
                && filters.selector.is_none()
            {
                filters.selector = Selector::parse_optional(text)
                    .map_err(|error| Condition::INVALID_FIELD.error(error))?;
            } else if filter_value(filter, NO_LOCAL_FILTER).is_some() {
                filters.no_local = true;
            } else if *filter != Value::Null {
                return Err(Condition::NOT_IMPLEMENTED.error(format_args!(
                    "unsupported filter `{}`: expected `{}` or one `{}`",
                    name.0, NO_LOCAL_FILTER.1, SELECTOR_FILTER.1
                )));
            }
        }
        Ok(filters)
    }
}

fn filter_value<'a>(filter: &'a Value, (code, name): (u64, &str)) -> Option<&'a Value> {
    let Value::Described(filter) = filter else {
        return None;
    };
    let is_match = match &filter.descriptor {
        Descriptor::Code(actual) => *actual == code,
        Descriptor::Name(actual) => actual.0 == name,
    };
    is_match.then_some(&filter.value)
}

/// Returns the kind of subscription (unnamed, durable or shared) that a client requests with a
/// link's `source`.
pub(super) fn subscription_kind(
    source: &Source,
    destination: &Destination,
    link_name: &str,
    container_id: &str,
) -> SubscriptionKind {
    let capabilities = source.capabilities.as_ref();
    let shared_name = || shared_name(link_name, container_id, capabilities).into();
    match (
        has_symbol(capabilities, "shared"),
        !matches!(source.durable, TerminusDurability::None),
    ) {
        // A queue is always shared and durable.
        _ if !destination.is_topic() => SubscriptionKind::Unnamed,
        (false, false) => SubscriptionKind::Unnamed,
        (false, true) => SubscriptionKind::Durable(link_name.into()),
        (true, false) => SubscriptionKind::Shared(shared_name()),
        (true, true) => SubscriptionKind::SharedDurable(shared_name()),
    }
}

/// Derives the broker-wide name of a shared subscription from a link name. Clients make their link
/// names unique by appending `|` and a suffix, which this function strips. Unless the subscription
/// is `global`, the result is prefixed with the container id.
pub(super) fn shared_name(
    link_name: &str,
    container_id: &str,
    capabilities: Option<&Array<Symbol>>,
) -> String {
    let name = link_name.split('|').next().unwrap_or_default();
    if has_symbol(capabilities, "global") {
        name.to_owned()
    } else {
        format!("{container_id}|{name}")
    }
}

/// Returns the command that deletes a subscription, if the subscription is durable.
pub(super) fn unsubscribe(kind: SubscriptionKind) -> Option<Command> {
    match kind {
        SubscriptionKind::Durable(name) => Some(Command::Unsubscribe {
            name,
            is_shared: false,
        }),
        SubscriptionKind::SharedDurable(name) => Some(Command::Unsubscribe {
            name,
            is_shared: true,
        }),
        SubscriptionKind::Unnamed | SubscriptionKind::Shared(_) => None,
    }
}
