//! The hooks through which an extension changes the startup plan, before anything starts.

use std::any::Any;
use std::sync::Arc;

use corriere_config::internal::{ConfigErrorInternals, LocationInternals};
use corriere_core::{Clock, ConnectionFactory};

use super::data_source::DataSourceBean;
use super::factories::NamedFactory;
use super::listeners::PlannedListener;
use super::notice::ConfigNotice;
use crate::config::{
    ConfigError, ConfigErrors, Configuration, DataSourceConfig, Document, Location,
};
use crate::listener::ListenerDef;

/// Lets an [`Extension`](crate::extension::Extension) add to an application's startup plan.
///
/// The methods are called in the order in which they are declared. They are also called under the
/// test kit and during a configuration check.
pub trait Planning: Sync {
    /// Adds default settings that are derived from other settings. This method is called before the
    /// configuration is read.
    fn add_defaults(&self, draft: &mut Draft<'_>);

    /// Defines the bean of a `[data_sources.NAME]` table.
    fn define_data_source(
        &self,
        source: &DataSourcePlan<'_>,
        problems: &mut ConfigErrors,
    ) -> DataSourceBean;

    /// Checks and completes the listeners' settings. This method is also called for listeners that
    /// are registered after startup.
    fn plan_listeners(&self, plan: &mut ListenerPlans<'_>);
}

/// The values that the program passes to its extensions. An extension looks a value up by its type.
#[derive(Debug, Default)]
pub struct Arguments(pub(crate) Vec<Arc<dyn Any + Send + Sync>>);

impl Arguments {
    /// Returns the first value of type `T`.
    #[must_use]
    pub fn get<T: Any>(&self) -> Option<&T> {
        self.all().next()
    }

    /// Returns the values of type `T`.
    pub fn all<T: Any>(&self) -> impl Iterator<Item = &T> {
        self.0.iter().filter_map(|argument| argument.downcast_ref())
    }
}

/// The settings of an application before they are validated.
#[derive(Debug)]
pub struct Draft<'a> {
    /// The configuration, with the settings of the listeners.
    pub document: Document,
    /// The connection factories that are registered in code.
    pub factories: Vec<(String, ConnectionFactory)>,
    /// The listeners that will start.
    pub listeners: &'a [ListenerDef],
    /// The listener ids to pass when reading `document`.
    pub listener_ids: &'a [&'static str],
    /// Whether the test kit supplies the broker.
    pub is_test: bool,
    /// Notices about the defaults, which appear in the log and in the configuration check.
    pub notices: Vec<ConfigNotice>,
    /// The errors found so far. Any error makes startup fail.
    pub problems: ConfigErrors,
}

/// A `[data_sources.NAME]` table, with the parts of the application that are needed to define its
/// bean.
#[derive(Debug)]
pub struct DataSourcePlan<'a> {
    /// The name of the table and of its bean.
    pub name: &'a str,
    /// The table's keys.
    pub table: &'a DataSourceConfig,
    /// The factory that the outbox publishes through, or `None` if an error has already been
    /// reported.
    pub factory: Option<ConnectionFactory>,
    /// The whole configuration.
    pub configuration: &'a Configuration,
    /// The listeners that will start.
    pub listeners: &'a [ListenerDef],
    /// The application's clock.
    pub clock: &'a Clock,
    /// The values that the program has supplied.
    pub arguments: &'a Arguments,
    /// Whether the test kit supplies the broker.
    pub is_test: bool,
}

/// The listeners whose settings the container has resolved.
#[derive(Debug)]
pub struct ListenerPlans<'a> {
    /// The listeners, which an extension may change.
    pub listeners: &'a mut [PlannedListener],
    /// The whole configuration.
    pub configuration: &'a Configuration,
    /// The application's connection factories.
    pub factories: &'a [NamedFactory],
    /// Notices about the listeners, which appear in the log and in the configuration check.
    pub notices: &'a mut Vec<ConfigNotice>,
    /// The errors found so far. Any error makes startup fail.
    pub problems: &'a mut ConfigErrors,
    /// The ids of the listeners that combine conflicting features. Their arguments are not checked,
    /// because that check would only add less helpful errors.
    pub(super) conflicting: Vec<&'static str>,
}

impl ListenerPlans<'_> {
    /// Reports that the listener at `index` combines features that exclude each other.
    pub fn reject(&mut self, index: usize, found: &str, expected: &str) {
        let listener = &self.listeners[index].listener;
        self.conflicting.push(listener.id);
        self.problems.push(conflict(listener, found, expected));
    }
}

/// Returns the error for a listener that combines features that exclude each other.
pub(super) fn conflict(listener: &ListenerDef, found: &str, expected: &str) -> ConfigError {
    let location = Location::in_attribute(
        format!("#[jms_listener] {}", listener.id),
        listener.location,
    );
    ConfigError::value(location, found.to_owned(), expected.to_owned())
}
