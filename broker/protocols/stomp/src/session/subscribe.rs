//! Translates the headers of a `SUBSCRIBE` frame into a provider subscription.

use corriere_broker_net::Upstream;
use corriere_broker_net::mapping::{MappingError, excerpt};
use corriere_core::destination::MAXIMUM_PREFETCH;
use corriere_core::internal::{DestinationInternals, SelectorInternals};
use corriere_core::nearest::{did_you_mean, nearest};
use corriere_core::provider::{
    Command, Credit, Cursor, Subscribe, SubscriptionKind, SubscriptionOptions,
};
use corriere_core::{Destination, Selector, SubscriptionId};

use super::subscription::{Mode, Subscription};
use crate::codec::Frame;
use crate::error::{Error, Result};
use crate::message::check_transformation;

const DEFAULT_PREFETCH: u32 = 1_000;
/// The prefetch of a queue browser. It is small because no byte limit applies to browsed messages.
const BROWSER_PREFETCH: u32 = 8;
const PREFETCH_RANGE: &str = "a number from 1 to 32767";

const PREFETCH: &str = "activemq.prefetchSize";
const EXCLUSIVE: &str = "activemq.exclusive";
const PRIORITY: &str = "activemq.priority";
const RETROACTIVE: &str = "activemq.retroactive";
const NO_LOCAL: &str = "activemq.noLocal";
const DURABLE_NAME: &str = "activemq.subscriptionName";
/// A misspelling of `activemq.subscriptionName` that early versions of ActiveMQ required, and that
/// client libraries still send.
const LEGACY_DURABLE_NAME: &str = "activemq.subcriptionName";
/// A header that is accepted but ignored. It only affects threading inside ActiveMQ.
const DISPATCH_ASYNC: &str = "activemq.dispatchAsync";
/// A header that ActiveMQ-CPP always sends. Only zero is accepted, which means no limit.
const PENDING_LIMIT: &str = "activemq.maximumPendingMessageLimit";
const EXTENSIONS: &[&str] = &[
    PREFETCH,
    EXCLUSIVE,
    PRIORITY,
    NO_LOCAL,
    RETROACTIVE,
    DURABLE_NAME,
    LEGACY_DURABLE_NAME,
    DISPATCH_ASYNC,
    PENDING_LIMIT,
];

/// Returns the name by which the client identifies a subscription: the frame's `id` header or,
/// failing that, its `destination` header, as STOMP 1.0 allows.
pub(super) fn name<'a>(frame: &'a Frame<'_>) -> Option<&'a str> {
    frame.get("id").or_else(|| frame.get("destination"))
}

pub(super) fn durable_name<'a>(frame: &'a Frame<'_>) -> Option<&'a str> {
    frame
        .get(DURABLE_NAME)
        .or_else(|| frame.get(LEGACY_DURABLE_NAME))
}

/// Translates a `SUBSCRIBE` frame. Returns the state of the new subscription, which the client
/// calls `name`, and the provider command that opens it.
pub(super) fn translate(
    frame: &Frame<'_>,
    name: &str,
    subscription: SubscriptionId,
    destination: Destination,
) -> Result<(Subscription, Command)> {
    check_transformation(frame)?;
    if let Some((name, _)) = frame
        .headers()
        .find(|(it, _)| it.starts_with("activemq.") && !EXTENSIONS.contains(it))
    {
        let hint = did_you_mean(nearest(&excerpt(name), EXTENSIONS.iter().copied()));
        return Err(Error::new(format!(
            "the `{}` header is not supported{hint}",
            excerpt(name)
        )));
    }

    if let Some(limit) = frame.get(PENDING_LIMIT)
        && limit != "0"
    {
        return Err(MappingError::value(
            PENDING_LIMIT,
            limit,
            "0; set `pending_limit` in a policy",
        )
        .into());
    }

    let mode = match frame.get("ack").unwrap_or("auto") {
        "auto" | "" => Mode::Auto,
        "client" => Mode::Client,
        "client-individual" => Mode::ClientIndividual,
        other => {
            return Err(MappingError::value(
                "ack",
                other,
                "`auto`, `client` or `client-individual`",
            )
            .into());
        }
    };
    let (session, selector) = (
        Upstream::SESSION,
        Selector::parse_converting(frame.get("selector").unwrap_or_default())?,
    );
    if frame.flag("browser")? {
        let state = Subscription::new(
            subscription,
            name,
            destination.clone(),
            Mode::Browse,
            BROWSER_PREFETCH,
        );
        return Ok((
            state,
            Command::Browse {
                subscription,
                session,
                destination,
                selector,
            },
        ));
    }

    let requested = frame
        .parsed(PREFETCH, PREFETCH_RANGE)?
        .or(destination.consumer_prefetch());
    let prefetch = requested.unwrap_or(DEFAULT_PREFETCH).min(MAXIMUM_PREFETCH);
    if prefetch == 0 {
        return Err(MappingError::value(PREFETCH, "0", PREFETCH_RANGE).into());
    }

    let state = Subscription::new(subscription, name, destination.clone(), mode, prefetch);
    let subscribe = Subscribe {
        subscription,
        session,
        credit: Credit::Window {
            prefetch,
            extension: Some(0),
        },
        is_default_credit: requested.is_none(),
        selector,
        is_exclusive: frame.flag(EXCLUSIVE)? || destination.consumer_exclusive(),
        priority: frame
            .parsed(PRIORITY, "a number from -128 to 127")?
            .unwrap_or(destination.consumer_priority()),
        no_local: frame.flag(NO_LOCAL)?,
        kind: durable_name(frame).map_or(SubscriptionKind::Unnamed, |name| {
            SubscriptionKind::Durable(name.into())
        }),
        is_retroactive: frame.flag(RETROACTIVE)? || destination.consumer_retroactive(),
        redelivery: None,
        destination,
        cursor: Cursor::default(),
        options: SubscriptionOptions::default(),
    };
    Ok((state, Command::OpenSubscription(Box::new(subscribe))))
}
