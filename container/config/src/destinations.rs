//! Resolves the destination names used in code and configuration.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use corriere_core::nearest::{did_you_mean_inline, nearest};
use corriere_core::{Destination, DestinationError, DestinationKind};
use corriere_templates::DestinationResolver;
use easy_ext::ext;

/// Maps logical destination names to physical destinations.
///
/// `queue://NAME` and `topic://NAME` always refer to a physical destination. Any other name is
/// looked up in the `[destinations]` table. If the configuration has no such table, the name itself
/// is used as the physical name.
#[derive(Clone, Debug, Default)]
pub struct Destinations {
    // Shared, because every listener and template has a clone of the resolver.
    table: Option<Arc<[(String, Destination)]>>,
    by_name: Arc<BTreeMap<String, Destination>>,
}

impl Destinations {
    /// Resolves a name to a queue or topic. If there is no `[destinations]` table, a name without a
    /// `queue://` or `topic://` prefix refers to a queue.
    ///
    /// # Errors
    /// Fails if the name is invalid or is missing from the `[destinations]` table.
    pub fn resolve(&self, name: &str) -> Result<Destination, UnknownDestination> {
        match self.lookup(name)? {
            Some(destination) => Ok(destination),
            None => Ok(Destination::queue(name)?),
        }
    }

    /// Returns the entries of `[destinations]`, or `None` if it is not configured.
    #[must_use]
    pub fn table(&self) -> Option<&[(String, Destination)]> {
        self.table.as_deref()
    }

    /// Resolves a name to a queue.
    ///
    /// # Errors
    /// Fails if the name is invalid, is missing from the `[destinations]` table, or refers to a
    /// topic.
    pub fn queue(&self, name: &str) -> Result<Destination, UnknownDestination> {
        match self.lookup(name)? {
            Some(destination) if destination.is_topic() => Err(UnknownDestination::KindMismatch {
                name: name.to_owned(),
                found: destination,
                wanted: "queue",
            }),
            Some(destination) => Ok(destination),
            None => Ok(Destination::queue(name)?),
        }
    }

    /// Resolves a name to a topic.
    ///
    /// # Errors
    /// Fails if the name is invalid, is missing from the `[destinations]` table, or refers to a
    /// queue.
    pub fn topic(&self, name: &str) -> Result<Destination, UnknownDestination> {
        match self.lookup(name)? {
            Some(destination) if !destination.is_topic() => Err(UnknownDestination::KindMismatch {
                name: name.to_owned(),
                found: destination,
                wanted: "topic",
            }),
            Some(destination) => Ok(destination),
            None => Ok(Destination::topic(name)?),
        }
    }

    /// Resolves a `queue://` or `topic://` name directly, and looks up any other name in
    /// `[destinations]`. Returns `None` if the name has no such prefix and `[destinations]` is not
    /// configured.
    fn lookup(&self, name: &str) -> Result<Option<Destination>, UnknownDestination> {
        if let Some(name) = name.strip_prefix("queue://") {
            return Ok(Some(Destination::queue(name)?));
        }
        if let Some(name) = name.strip_prefix("topic://") {
            return Ok(Some(Destination::topic(name)?));
        }

        let Some(table) = &self.table else {
            return Ok(None);
        };
        match self.by_name.get(name) {
            Some(destination) => Ok(Some(destination.clone())),
            None => Err(UnknownDestination::NotListed {
                name: name.to_owned(),
                known: table.iter().map(|(key, _)| key.clone()).collect(),
                nearest: nearest(name, table.iter().map(|(key, _)| key.as_str()))
                    .map(str::to_owned),
            }),
        }
    }
}

/// The methods of [`Destinations`] that only Corriere's own crates call.
#[ext(DestinationsInternals)]
pub impl Destinations {
    /// Creates a resolver from the entries of `[destinations]`.
    fn from_table(table: Vec<(String, Destination)>) -> Self {
        let by_name = Arc::new(table.iter().cloned().collect());
        Self {
            table: Some(table.into()),
            by_name,
        }
    }
}

impl DestinationResolver for Destinations {
    fn resolve(&self, name: &str) -> Result<Destination, Box<dyn Error + Send + Sync>> {
        Ok(self.resolve(name)?)
    }

    fn resolve_as(
        &self,
        name: &str,
        kind: DestinationKind,
    ) -> Result<Destination, Box<dyn Error + Send + Sync>> {
        Ok(if kind == DestinationKind::Topic {
            self.topic(name)?
        } else {
            self.queue(name)?
        })
    }
}

/// An error from resolving a destination name.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum UnknownDestination {
    /// The name is not a key of `[destinations]`.
    #[error(
        "`[destinations]` has no key `{name}`{}; available: {}; to name a destination directly, use \
         `queue://NAME` or `topic://NAME`",
        did_you_mean_inline(nearest.as_ref()),
        if known.is_empty() { "none".to_owned() } else { known.iter().map(|key| format!("`{key}`")).collect::<Vec<_>>().join(", ") }
    )]
    #[non_exhaustive]
    NotListed {
        /// The unresolved name.
        name: String,
        /// The logical names defined in `[destinations]`.
        known: Vec<String>,
        /// The configured name most similar to `name`, shown as a suggestion.
        nearest: Option<String>,
    },
    /// The name refers to a topic where a queue is required, or vice versa.
    #[error("`{name}` resolves to {found}, but a {wanted} is required")]
    #[non_exhaustive]
    KindMismatch {
        /// The logical name.
        name: String,
        /// The destination that the name resolves to.
        found: Destination,
        /// The required kind: `"queue"` or `"topic"`.
        wanted: &'static str,
    },
    /// The name is not a valid queue or topic name.
    #[error(transparent)]
    Name(#[from] DestinationError),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logical_name_is_used_as_the_physical_name_if_no_destinations_are_configured() {
        let destinations = Destinations::default();
        assert_eq!(
            destinations.queue("orders").unwrap(),
            Destination::queue("orders").unwrap()
        );
        assert_eq!(
            destinations.topic("orders").unwrap(),
            Destination::topic("orders").unwrap()
        );
        assert_eq!(
            destinations.resolve("topic://orders").unwrap(),
            Destination::topic("orders").unwrap()
        );
        assert!(destinations.queue("").is_err());
    }

    #[test]
    fn unqualified_name_fails_to_resolve_if_it_is_not_in_the_destinations_table() {
        let destinations = Destinations::from_table(vec![(
            "orders".to_owned(),
            Destination::queue("shop.orders").unwrap(),
        )]);
        assert_eq!(
            destinations.resolve("orders").unwrap().name(),
            "shop.orders"
        );
        assert_eq!(destinations.queue("queue://audit").unwrap().name(), "audit");
        assert_eq!(
            destinations.queue("order").unwrap_err().to_string(),
            "`[destinations]` has no key `order` (did you mean `orders`?); available: `orders`; to \
             name a destination directly, use `queue://NAME` or `topic://NAME`"
        );
        assert_eq!(
            destinations.topic("orders").unwrap_err().to_string(),
            "`orders` resolves to queue://shop.orders, but a topic is required"
        );
    }
}
