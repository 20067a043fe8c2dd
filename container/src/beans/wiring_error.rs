//! Errors from resolving bean dependencies.

use std::fmt;

use corriere_config::internal::LocationInternals;
use corriere_core::ConnectionFactory;
use corriere_core::nearest::did_you_mean_inline;
use corriere_templates::{JmsTemplate, MessageConverter};
use thiserror::Error;

use super::BeanRequest;
use crate::config::{Location, Origin, known_names};

/// An error in the bean dependency graph, detected before any bean is created.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum WiringError {
    /// The dependencies form a cycle.
    #[error("dependency cycle: {}", cycle(path))]
    Cycle {
        /// The beans in the cycle. Each bean depends on the next, and the last bean depends on the
        /// first.
        path: Vec<WiringStep>,
    },
    /// No bean has the required type.
    #[error("{}, but none is defined; {}", missing(path, type_name), remedy(type_name, bean_types, *wrapped))]
    Missing {
        /// The chain of dependencies that leads to the missing bean. The last entry is the
        /// component that requires the bean directly.
        path: Vec<WiringStep>,
        /// The required type.
        type_name: &'static str,
        /// The values of `type` in a `[beans.NAME]` table that would define the missing bean.
        bean_types: Vec<&'static str>,
        /// The type of a bean that holds the required type in a `Box` or an `Arc`, if there is one.
        wrapped: Option<&'static str>,
    },
    /// Several beans have the required type, and none is selected by name.
    #[error(
        "{owner}: {injection_point} matches {} beans of type `{type_name}`: {}; name the argument after \
         one of them, or add `#[bean(\"{}\")]`",
        names.len(),
        quoted(names),
        names.first().map_or("…", String::as_str)
    )]
    Ambiguous {
        /// The component that declares the dependency.
        owner: BeanOwner,
        /// The argument or key that declares the dependency.
        injection_point: InjectionPoint,
        /// The required type.
        type_name: &'static str,
        /// The names of the matching beans.
        names: Vec<String>,
    },
    /// No bean has the requested name.
    #[error(
        "{owner}: {injection_point} refers to unknown bean `{name}`{}; beans of type `{type_name}` {}",
        did_you_mean_inline(nearest.as_ref()),
        known_names("available", known)
    )]
    NoSuchName {
        /// The component that declares the dependency.
        owner: BeanOwner,
        /// The argument or key that declares the dependency.
        injection_point: InjectionPoint,
        /// The requested name.
        name: String,
        /// The required type.
        type_name: &'static str,
        /// The bean name most similar to the requested name, shown as a suggestion.
        nearest: Option<String>,
        /// The names of the beans that have the required type.
        known: Vec<String>,
    },
    /// A bean with the requested name exists but does not have the required type.
    #[error(
        "{owner}: {injection_point} refers to bean `{name}` of type `{found}`, expected `{expected}`"
    )]
    TypeMismatch {
        /// The component that declares the dependency.
        owner: BeanOwner,
        /// The argument or key that declares the dependency.
        injection_point: InjectionPoint,
        /// The requested name.
        name: String,
        /// The required type.
        expected: &'static str,
        /// The actual type.
        found: &'static str,
    },
    /// Several beans have the same name.
    #[error("{} beans are named `{name}`: {}; {}", owners.len(), listed(owners), rename(name, owners))]
    DuplicateName {
        /// The duplicate name.
        name: String,
        /// The bean definitions that share the name.
        owners: Vec<BeanOwner>,
    },
}

impl WiringError {
    /// Returns the configuration excerpts to append to the error message.
    pub(crate) fn excerpts(&self) -> String {
        let locations: Vec<_> = match self {
            Self::Cycle { path } | Self::Missing { path, .. } => path
                .iter()
                .filter_map(|step| {
                    step.injection_point
                        .location()
                        .or_else(|| step.owner.location())
                })
                .collect(),
            Self::Ambiguous {
                owner,
                injection_point,
                ..
            }
            | Self::NoSuchName {
                owner,
                injection_point,
                ..
            }
            | Self::TypeMismatch {
                owner,
                injection_point,
                ..
            } => injection_point
                .location()
                .or_else(|| owner.location())
                .into_iter()
                .collect(),
            Self::DuplicateName { owners, .. } => {
                owners.iter().filter_map(BeanOwner::location).collect()
            }
        };

        locations
            .into_iter()
            .map(|location| location.excerpt().to_string())
            .collect()
    }
}

/// Identifies the bean or listener that a [`WiringError`] refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BeanOwner {
    /// A bean defined in the configuration.
    Configuration(Location),
    /// A bean registered in code with an explicit name.
    Program {
        /// The bean name.
        name: String,
    },
    /// A bean registered in code and named after its type.
    NamedAfterType {
        /// The bean name.
        name: String,
    },
    /// A listener that depends on beans.
    Listener {
        /// The listener id.
        id: String,
    },
}

impl BeanOwner {
    fn location(&self) -> Option<&Location> {
        match self {
            Self::Configuration(location) => Some(location),
            Self::Program { .. } | Self::NamedAfterType { .. } | Self::Listener { .. } => None,
        }
    }
}

impl fmt::Display for BeanOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Configuration(location) => location.fmt(f),
            Self::Program { name } => write!(f, "`{name}` (registered in code)"),
            Self::NamedAfterType { name } => {
                write!(f, "`{name}` (registered in code, named after its type)")
            }
            Self::Listener { id } => write!(f, "listener `{id}`"),
        }
    }
}

/// The argument or configuration key that declares a dependency.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum InjectionPoint {
    /// A constructor or listener argument.
    Argument {
        /// The argument name, if any.
        name: Option<&'static str>,
        /// The argument position, starting at 1.
        number: usize,
    },
    /// A configuration key whose value names a bean.
    Key {
        /// The name of the configuration key.
        name: &'static str,
        /// Where the offending configuration key is set. If the listener inherits the setting from
        /// its container, this location points to the `[listener_containers.NAME]` table.
        location: Location,
    },
}

impl InjectionPoint {
    /// Returns the argument's name. Returns `None` for an unnamed argument or a configuration key.
    pub(super) fn argument(&self) -> Option<&'static str> {
        match self {
            Self::Argument { name, .. } => *name,
            Self::Key { .. } => None,
        }
    }

    fn location(&self) -> Option<&Location> {
        match self {
            Self::Argument { .. } => None,
            Self::Key { location, .. } => Some(location),
        }
    }
}

impl fmt::Display for InjectionPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Argument {
                name: Some(name), ..
            } => write!(f, "argument `{name}`"),
            Self::Argument { name: None, number } => write!(f, "argument {number}"),
            Self::Key { name, location } => match location.origin() {
                Origin::Code => write!(f, "key `{name}`"),
                origin => write!(f, "key `{name}` ({origin})"),
            },
        }
    }
}

/// One link in a dependency chain.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WiringStep {
    /// The component that declares the dependency.
    pub owner: BeanOwner,
    /// The argument or key that declares the dependency.
    pub injection_point: InjectionPoint,
}

fn cycle(path: &[WiringStep]) -> String {
    let following = path.iter().skip(1).chain(path.first());
    let steps = path
        .iter()
        .zip(following)
        .enumerate()
        .map(|(index, (step, next))| {
            let subject = if index == 0 {
                format!("{} needs", step.owner)
            } else {
                ", which needs".to_owned()
            };
            format!("{subject} {} for {}", next.owner, step.injection_point)
        });
    steps.collect()
}

fn missing(path: &[WiringStep], type_name: &str) -> String {
    let following = path.iter().skip(1).map(|step| step.owner.to_string());
    let steps = path
        .iter()
        .zip(following.chain([needed(type_name)]))
        .enumerate();
    let steps = steps.map(|(index, (step, next))| {
        let subject = if index == 0 {
            format!("{} needs", step.owner)
        } else {
            ", which needs".to_owned()
        };
        format!("{subject} {next} for {}", step.injection_point)
    });
    steps.collect()
}

/// Describes the missing bean. An `Inbox` needs a pool and an `Outbox`, which its user never names.
fn needed(type_name: &str) -> String {
    if comes_from_any_data_source(type_name) {
        return "a data source".to_owned();
    }
    format!("a bean of type `{type_name}`")
}

fn comes_from_any_data_source(type_name: &str) -> bool {
    let prefixes = [
        "corriere_sql::",
        "corriere_database::",
        "sqlx_core::pool::Pool<sqlx_core::any::",
    ];
    prefixes.iter().any(|it| type_name.starts_with(it))
}

/// Suggests how to define a bean of the missing type.
fn remedy(type_name: &str, bean_types: &[&str], wrapped: Option<&str>) -> String {
    if let Some(wrapped) = wrapped {
        return format!("there is a bean of type `{wrapped}`, so take `Bean<{wrapped}>`");
    }

    let is = |request: BeanRequest| (request.type_name)() == type_name;
    if comes_from_any_data_source(type_name) {
        return "add `[data_sources.NAME]` with its `url`".to_owned();
    }
    if type_name.starts_with("sqlx_core::pool::") {
        return "add `[data_sources.NAME]` with a `url` for this kind of database".to_owned();
    }
    if is(BeanRequest::of::<JmsTemplate>()) {
        return "add `[templates.NAME]`".to_owned();
    }
    if is(BeanRequest::of::<ConnectionFactory>()) {
        return "add `[connection_factories.NAME]` with its `url`".to_owned();
    }
    if is(BeanRequest::of::<dyn MessageConverter>()) {
        return "add `[message_converters.NAME]` with its `type`".to_owned();
    }

    if bean_types.is_empty() {
        return "register one with `.bean(value)`, or add `#[corriere::bean(type = \"…\")]` to its constructor"
            .to_owned();
    }
    let types: Vec<_> = bean_types
        .iter()
        .map(|name| format!("`type = \"{name}\"`"))
        .collect();
    format!("add `[beans.NAME]` with {}", types.join(" or "))
}

fn rename(name: &str, owners: &[BeanOwner]) -> &'static str {
    let may_be_default_factory = |owner: &BeanOwner| match owner {
        BeanOwner::Configuration(location) => location.key() == "connection_factories.default",
        BeanOwner::Program { .. } => name == "default",
        BeanOwner::NamedAfterType { .. } | BeanOwner::Listener { .. } => false,
    };
    let named_after_type = owners
        .iter()
        .any(|owner| matches!(owner, BeanOwner::NamedAfterType { .. }));
    if named_after_type {
        "rename one of them (in code, use `.named_bean(\"…\", value)`)"
    } else if owners.iter().any(may_be_default_factory) {
        "unless you define a connection factory, Corriere adds one named `default` for the \
         embedded broker or the queues in PostgreSQL, so rename the other bean"
    } else {
        "rename one of them"
    }
}

fn listed(owners: &[BeanOwner]) -> String {
    owners
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(" and ")
}

fn quoted(names: &[String]) -> String {
    names
        .iter()
        .map(|name| format!("`{name}`"))
        .collect::<Vec<_>>()
        .join(", ")
}
