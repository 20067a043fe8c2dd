//! Applies the earlier settings of a subscription to the messages that were published under them.
//!
//! A subscription stores every message of its topic, and the process filters them. A changed
//! selector would therefore also apply to the backlog, and drop messages that the listener had
//! asked for.

use corriere_core::internal::{DestinationRoutingInternals, SelectorInternals};
use corriere_core::{Destination, Selector};
use corriere_provider_kit::{Incoming, Subscription, Window};

use crate::claim::Tag;

const NO_LOCAL_PREFIX: &str = "no_local; ";

/// Returns the stored form of a subscription's selector and `no_local` value.
pub(crate) fn filter(subscription: &Subscription) -> String {
    let prefix = if subscription.no_local {
        NO_LOCAL_PREFIX
    } else {
        ""
    };
    let selector = subscription.selector.as_ref().map_or("", Selector::as_str);
    format!("{prefix}{selector}")
}

/// The changes of a subscription that a listener has edited.
pub(crate) struct Changes {
    topic: Destination,
    /// For each change, oldest first: the last message id before it, and the selector until then.
    selectors: Vec<(i64, Option<Selector>)>,
}

impl Changes {
    /// Returns `None` if the subscription has never changed.
    pub(crate) fn new(topic: &Destination, last_ids: Vec<i64>, filters: &[String]) -> Option<Self> {
        if last_ids.is_empty() {
            return None;
        }
        // An empty filter does not parse, and selects every message.
        let selectors = filters.iter().map(|filter| {
            Selector::parse_stored(filter.strip_prefix(NO_LOCAL_PREFIX).unwrap_or(filter)).ok()
        });
        Some(Self {
            topic: topic.clone(),
            selectors: last_ids.into_iter().zip(selectors).collect(),
        })
    }

    /// Passes the message with the row id `id` to the `window`.
    pub(crate) fn push(&self, id: i64, incoming: Incoming<Tag>, window: &mut Window<Tag>) {
        let former = self.selectors.iter().find(|(last_id, _)| id <= *last_id);
        if let Some((_, Some(selector))) = former
            && !selector.matches(&incoming.message)
        {
            return window.skip(incoming);
        }

        // A send that was open during the change can add a message of the former topic later.
        if let Some(published_to) = incoming.message.headers().destination.clone()
            && !self.topic.overlaps(&published_to)
        {
            window.dead_letter_of_former_topic(incoming, &published_to, &self.topic);
        } else if former.is_some() {
            window.push_selected(incoming);
        } else {
            window.push(incoming);
        }
    }
}
