//! Rejects the requests whose work can be neither kept short nor spread over several steps.
//!
//! Only new messages and subscriptions are checked, so recovery loads everything that was stored.

use corriere_core::internal::{MessageErrorInternals, MessageInternals, SelectorInternals};
use corriere_core::message::MAX_HEADER_BYTES;
use corriere_core::provider::{ProviderError, Subscribe};
use corriere_core::{Destination, Message, MessageError};

use crate::machine::advisories::subscribed_topics;
use crate::machine::budget::MAX_ATOMIC_COST;
use crate::machine::errors::invalid_destination;
use crate::machine::ids::ConnectionKey;
use crate::machine::state::Machine;

/// The size of headers and properties up to which no selector can make a send to a single topic
/// fail.
const ORDINARY_HEADER_BYTES: usize = 4 * 1024;
/// The cost up to which a selector is always accepted, whatever other subscribers have asked for.
const SIMPLE_SELECTOR_COST: u64 = 10_000;
/// The most that one user's durable selectors may cost for a message with the largest headers. It
/// is about 30 scans.
const MAX_USER_SELECTOR_COST: u64 = MAX_ATOMIC_COST / 2;

/// The most queue names that the wildcards of one composite consumer may be compared with.
const MAX_SEARCHED_NAMES: usize = 1_000_000;

impl Machine {
    pub(super) fn check_send_cost(&self, message: &Message) -> Result<(), ProviderError> {
        let size = message.header_size();
        if size > MAX_HEADER_BYTES {
            return Err(MessageError::headers_too_large(size, MAX_HEADER_BYTES).into());
        }
        self.check_routing_cost(message)
    }

    /// Checks the cost of finding the recipients that store `message`. They share one store
    /// operation, so they must be found in one step.
    pub(super) fn check_routing_cost(&self, message: &Message) -> Result<(), ProviderError> {
        let Some(to) = &message.headers().destination else {
            return Ok(());
        };
        if !to.is_topic() && !to.is_composite() && !self.destinations.has_forward_rules() {
            return Ok(());
        }

        let size = message.header_size();
        // A broker has a guard if it has users. `check_user_selectors` has then limited each of
        // them, and a subscriber must not be able to make another user's send fail.
        let has_users = self.destinations.config().schedule_guard.is_some();
        let needs_check = to.is_composite() || (size > ORDINARY_HEADER_BYTES && !has_users);
        if !needs_check || self.destinations.is_routing_affordable(to, size) {
            return Ok(());
        }

        let reason = if to.is_composite() {
            "its members have too many recipients or durable selectors for one send; send to fewer members"
                .to_owned()
        } else {
            format!(
                "its durable subscriptions' selectors are too expensive for {size} bytes of headers and \
                 properties; {ORDINARY_HEADER_BYTES} bytes are always accepted"
            )
        };
        Err(invalid_destination(to, reason))
    }

    /// Checks the cost of finding a new consumer's queues. A single wildcard visits each queue
    /// once, and always passes.
    pub(super) fn check_search_cost(&self, pattern: &Destination) -> Result<(), ProviderError> {
        if !pattern.is_composite() || pattern.is_topic() {
            return Ok(());
        }
        let mut names = 0;
        for wildcard in pattern.members().filter(Destination::is_wildcard) {
            names += self.destinations.candidates(&wildcard).count();
            if names > MAX_SEARCHED_NAMES {
                let reason = format!(
                    "its wildcards would be compared with more than {MAX_SEARCHED_NAMES} queue names; use fewer \
                     wildcards or longer prefixes"
                );
                return Err(invalid_destination(pattern, reason));
            }
        }
        Ok(())
    }

    /// Checks that a new durable subscription keeps its user's selectors affordable for the largest
    /// headers.
    pub(super) fn check_user_selectors(
        &self,
        connection: ConnectionKey,
        subscribe: &Subscribe,
    ) -> Result<(), ProviderError> {
        let (Some(selector), topic) = (&subscribe.selector, &subscribe.destination) else {
            return Ok(());
        };
        let Some(account) = self.clients.account(connection) else {
            return Ok(());
        };
        let cost = selector.cost(MAX_HEADER_BYTES);
        let depends_on_size = cost > selector.cost(0);
        if account.user().is_none() || !depends_on_size {
            return Ok(());
        }
        let existing =
            self.destinations
                .overlapping_durable_cost(topic, MAX_HEADER_BYTES, Some(account));
        if existing + cost <= MAX_USER_SELECTOR_COST {
            return Ok(());
        }
        let reason = "the selector is too expensive together with the user's other durable selectors on this \
                      topic; use fewer `LIKE '%text%'` patterns";
        Err(invalid_destination(topic, reason))
    }

    /// Checks the selector of a topic subscription that is about to be created.
    pub(super) fn check_subscription_cost(
        &self,
        subscribe: &Subscribe,
    ) -> Result<(), ProviderError> {
        let (Some(selector), topic) = (&subscribe.selector, &subscribe.destination) else {
            return Ok(());
        };
        let cost = selector.cost(ORDINARY_HEADER_BYTES);
        if cost <= SIMPLE_SELECTOR_COST {
            return Ok(());
        }

        let replay_cost = || {
            let (retained, _) = self.retained.matching(topic);
            retained
                .iter()
                .map(|message| selector.cost(message.header_size()))
                .sum::<u64>()
        };
        let subject = if subscribed_topics(subscribe).next().is_some() {
            "an advisory topic"
        } else if subscribe.is_retroactive && replay_cost() > MAX_ATOMIC_COST {
            "so many retained messages"
        } else if subscribe.kind.is_durable()
            && cost
                + self
                    .destinations
                    .overlapping_durable_cost(topic, ORDINARY_HEADER_BYTES, None)
                > MAX_ATOMIC_COST
        {
            "a topic whose durable subscriptions already have many expensive selectors"
        } else {
            return Ok(());
        };
        let reason = format!(
            "the selector is too expensive for {subject}; shorten it or use fewer `LIKE` patterns"
        );
        Err(invalid_destination(topic, reason))
    }
}
