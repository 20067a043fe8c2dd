//! Checks a listener's lifecycle, batching and failure handling options.

use corriere_config::internal::{ConfigErrorInternals, LocationInternals};

use super::{Planner, planning};
use crate::beans::{BeanRequest, Dependency, InjectionPoint};
use crate::config::{ConfigError, ListenerConfig, Location, Setting};
use crate::listener::ListenerDef;
use crate::listener_container::ContainerSettings;
use crate::middleware::{ErrorHandler, KeyStore, Middleware};

impl Planner<'_> {
    /// Reports the options that do not suit the listener. Returns a dependency for each bean that
    /// the options refer to, such as an error handler or an idempotency key store.
    pub(super) fn check_options(
        &mut self,
        listener: &ListenerDef,
        table: &ListenerConfig,
        settings: &ContainerSettings,
    ) -> Vec<Dependency> {
        let options = &settings.options;

        // Listeners of different kinds can share a `[listener_containers.NAME]` table. The next two
        // checks therefore ignore inherited options, which may be meant for another listener.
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

        let has_shared_limit =
            options.shared_concurrency.is_some() || options.rate_limit.is_some_and(|it| it.shared);
        if has_shared_limit && self.configuration.data_sources.is_empty() {
            self.problems.push(planning::conflict(
                listener,
                "a listener with `shared_concurrency` or `rate_limit.shared`",
                "a `[data_sources.NAME]` table, through which the instances share the limit",
            ));
        }

        if let Some((found, expected)) = settings.conflict(listener) {
            self.problems
                .push(planning::conflict(listener, found, expected));
        }

        let mut dependencies = Vec::new();
        dependencies.extend(
            options
                .error_handler
                .clone()
                .map(|name| dependency::<dyn ErrorHandler>("error_handler", name)),
        );
        let key_store = options
            .idempotent
            .as_ref()
            .and_then(|idempotent| idempotent.store.clone());
        dependencies
            .extend(key_store.map(|name| dependency::<dyn KeyStore>("idempotent.store", name)));
        if let Some(Setting {
            value: names,
            location,
        }) = options.middleware.clone()
        {
            let names = names.into_iter().map(|value| Setting {
                location: location.narrow_to(&value),
                value,
            });
            dependencies.extend(names.map(|name| dependency::<dyn Middleware>("middleware", name)));
        }

        dependencies
    }

    pub(super) fn reject_option(&mut self, location: &Location, found: &str, expected: &str) {
        let found = found.to_owned();
        let expected = expected.to_owned();
        self.problems
            .push(ConfigError::value(location.clone(), found, expected));
    }
}

fn dependency<T: ?Sized + 'static>(key: &'static str, name: Setting<String>) -> Dependency {
    Dependency {
        injection_point: InjectionPoint::Key {
            name: key,
            location: name.location,
        },
        request: BeanRequest::of::<T>(),
        name: Some(name.value),
    }
}
