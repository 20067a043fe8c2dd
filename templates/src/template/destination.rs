//! Resolves the destination names passed to a template into queues and topics.

use std::error::Error;
use std::fmt::{self, Debug};
use std::sync::Arc;

use corriere_core::{Destination, DestinationKind};
use easy_ext::ext;

use super::error::TemplateError;

/// A destination, or a name for the template's [`DestinationResolver`] to resolve.
///
/// Template methods take `impl Into<DestinationRef>`, so they accept a [`Destination`] or a string
/// such as `orders`, `queue://shop.orders` or `topic://prices`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DestinationRef {
    /// A resolved destination.
    Destination(Destination),
    /// A destination name that has not been resolved to a queue or topic yet.
    Name(Arc<str>),
    /// The kind and name of a typed [`Queue`](super::Queue) or [`Topic`](super::Topic). Resolution
    /// fails if the name refers to a destination of a different kind.
    Typed(DestinationKind, &'static str),
}

/// The methods of [`DestinationRef`] that only Corriere's own crates call.
#[ext(DestinationRefInternals)]
pub impl DestinationRef {
    /// Resolves this reference to a destination. Names are looked up with `resolver`.
    ///
    /// # Errors
    /// Returns [`TemplateError::Destination`] if the name is unknown, or if a typed queue resolves
    /// to a topic or vice versa.
    fn resolve(&self, resolver: &dyn DestinationResolver) -> Result<Destination, TemplateError> {
        let resolved = match self {
            Self::Destination(destination) => Ok(destination.clone()),
            Self::Name(name) => resolver.resolve(name),
            Self::Typed(kind, name) => match resolver.resolve_as(name, *kind) {
                Ok(found) if found.kind() != *kind => {
                    Err(format!("it is declared as a `{kind:?}`, but refers to {found}").into())
                }
                resolved => resolved,
            },
        };
        resolved.map_err(|source| TemplateError::Destination {
            name: self.to_string(),
            source,
        })
    }
}

/// Resolves names to destinations.
pub trait DestinationResolver: Debug + Send + Sync {
    /// Returns the destination for `name`.
    ///
    /// # Errors
    /// Fails if the name is unknown. The error should list the valid names.
    fn resolve(&self, name: &str) -> Result<Destination, Box<dyn Error + Send + Sync>>;

    /// Resolves a name for which the caller expects a specific kind of destination (queue or
    /// topic).
    ///
    /// The template reports an error if the returned destination is of a different kind. The
    /// default implementation calls [`resolve`](Self::resolve).
    ///
    /// # Errors
    /// Fails if the name is unknown.
    fn resolve_as(
        &self,
        name: &str,
        _kind: DestinationKind,
    ) -> Result<Destination, Box<dyn Error + Send + Sync>> {
        self.resolve(name)
    }
}

/// The default resolver. Parses `queue://NAME` and `topic://NAME`, and treats a bare name as a
/// queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct DynamicDestinationResolver;

impl DestinationResolver for DynamicDestinationResolver {
    fn resolve(&self, name: &str) -> Result<Destination, Box<dyn Error + Send + Sync>> {
        self.resolve_as(name, DestinationKind::Queue)
    }

    fn resolve_as(
        &self,
        name: &str,
        kind: DestinationKind,
    ) -> Result<Destination, Box<dyn Error + Send + Sync>> {
        Ok(Destination::parse(name, kind)?)
    }
}

impl From<Destination> for DestinationRef {
    fn from(destination: Destination) -> Self {
        Self::Destination(destination)
    }
}

impl From<&Destination> for DestinationRef {
    fn from(destination: &Destination) -> Self {
        Self::Destination(destination.clone())
    }
}

impl From<&str> for DestinationRef {
    fn from(name: &str) -> Self {
        Self::Name(name.into())
    }
}

impl From<String> for DestinationRef {
    fn from(name: String) -> Self {
        Self::Name(name.into())
    }
}

impl From<&String> for DestinationRef {
    fn from(name: &String) -> Self {
        Self::Name(name.as_str().into())
    }
}

impl fmt::Display for DestinationRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Destination(destination) => fmt::Display::fmt(destination, f),
            Self::Name(name) => f.write_str(name),
            Self::Typed(_, name) => f.write_str(name),
        }
    }
}
