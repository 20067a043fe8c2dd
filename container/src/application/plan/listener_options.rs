//! Checks a listener's lifecycle, batching and failure handling options.

use super::Planner;
use crate::beans::{BeanRequest, Dependency, InjectionPoint};
use crate::config::{ConfigError, ListenerConfig, Location, Setting};
use crate::listener::ListenerDef;
use crate::listener_container::ContainerSettings;
use crate::middleware::{ErrorHandler, KeyStore, Middleware};

impl Planner<'_> {
    /// Reports the options that do not suit the listener. Returns a dependency for each bean that the
    /// options refer to, such as an error handler or an idempotency key store.
    pub(super) fn check_options(
        &mut self,
        listener: &ListenerDef,
        table: &ListenerConfig,
        settings: &ContainerSettings,
    ) -> Vec<Dependency> {
        let options = &settings.options;
        // A container can serve several kinds of listener, so these two checks skip inherited options.
        if !listener.batch
            && let Some(location) = table.explicit.get("batch")
        {
            self.reject_option(location, "set", "a handler with a `Batch<T>` argument");
        }
        if options.no_local
            && !settings.destination.is_topic()
            && let Some(location) = table.explicit.get("no_local")
        {
            self.reject_option(location, "set on a queue listener", "a topic listener");
        }
        let conflict = settings.conflict(listener);
        #[cfg(feature = "sql")]
        let conflict = conflict.or_else(|| self.inbox_conflict(listener, settings));
        let conflict = conflict.or_else(|| self.saga_conflict(listener));
        if let Some((found, expected)) = conflict {
            let location =
                Location::in_attribute(format!("#[jms_listener] {}", listener.id), listener.location);
            self.reject_option(&location, found, expected);
        }

        let mut dependencies = Vec::new();
        dependencies.extend(
            options.error_handler.clone().map(|name| dependency::<dyn ErrorHandler>("error_handler", name)),
        );
        let key_store = options.idempotent.as_ref().and_then(|idempotent| idempotent.store.clone());
        dependencies.extend(key_store.map(|name| dependency::<dyn KeyStore>("idempotent.store", name)));
        if let Some(Setting { value: names, location }) = options.middleware.clone() {
            let names =
                names.into_iter().map(|value| Setting { location: location.narrow_to(&value), value });
            dependencies.extend(names.map(|name| dependency::<dyn Middleware>("middleware", name)));
        }
        dependencies
    }

    /// Detects a listener whose connection factory differs from the factory of the data source behind its
    /// `Inbox` argument. The outbox could then publish the handler's messages to the wrong broker. Returns
    /// the `found` and `expected` texts for the error.
    #[cfg(feature = "sql")]
    fn inbox_conflict(
        &self,
        listener: &ListenerDef,
        settings: &ContainerSettings,
    ) -> Option<(&'static str, &'static str)> {
        let (argument, sources) = (listener.inbox_arguments().next()?, &self.configuration.data_sources);
        let named = argument.bean.or(argument.name).and_then(|name| sources.get(name));
        let only = sources.iter().map(|(_, source)| source).next().filter(|_| sources.names().count() == 1);
        let name = &named.or(only)?.connection_factory.as_ref()?.value;
        let relay = self.factories.iter().find(|factory| factory.name == *name)?;
        (!relay.factory.is_same(&settings.factory)).then_some((
            "an `Inbox` listener whose data source has a different `connection_factory`",
            "the same connection factory for both",
        ))
    }

    /// Detects a saga that could use any of several data sources, or that would share its instances with another saga.
    pub(super) fn saga_conflict(&self, listener: &ListenerDef) -> Option<(&'static str, &'static str)> {
        // The first argument of a saga's listener selects the data source.
        let (saga, step) = (listener.saga?, listener.beans.first()?);
        if step.bean.is_none() && self.configuration.data_sources.names().count() > 1 {
            return Some((
                "a saga in an application with several data sources",
                "`data_source = \"NAME\"` in `#[corriere::saga]`",
            ));
        }
        // All listeners of one saga have the location of its attribute.
        let is_namesake =
            |other: &ListenerDef| other.saga == Some(saga) && other.location != listener.location;
        if self.inputs.listeners.iter().any(is_namesake) {
            return Some(("one of two sagas with the same name", "a unique `name` in `#[corriere::saga]`"));
        }
        None
    }

    pub(super) fn reject_option(&mut self, location: &Location, found: &str, expected: &str) {
        let (found, expected) = (found.to_owned(), expected.to_owned());
        self.problems.push(ConfigError::Value { location: location.clone(), found, expected });
    }
}

fn dependency<T: ?Sized + 'static>(key: &'static str, name: Setting<String>) -> Dependency {
    Dependency {
        injection_point: InjectionPoint::Key { name: key, location: name.location },
        request: BeanRequest::of::<T>(),
        name: Some(name.value),
    }
}
