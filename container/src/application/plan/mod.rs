//! Resolves the configuration into a startup plan. Validation and startup share this code, so they
//! report the same errors.

pub(super) mod beans;
mod broker_names;
pub(super) mod check;
mod converter_stub;
pub(super) mod converters;
pub(super) mod data_source;
pub(super) mod defaults;
pub(super) mod factories;
mod jobs;
mod listener_options;
pub(crate) mod listeners;
pub(crate) mod notice;
pub(super) mod planning;
mod send_chain;
mod subscriptions;
#[cfg(test)]
mod tests;
mod type_names;
pub(super) mod worker_beans;

use std::sync::Arc;

use corriere_config::internal::{ConfigErrorInternals, LocationErrorInternals, LocationInternals};
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::{Clock, ConnectionFactory, Destination, SendOptions};
use corriere_templates::internal::JmsTemplateBuilderInternals;
use corriere_templates::{
    ConverterType, JmsTemplate, JmsTemplateBuilder, JsonConverter, MessageConverter,
};
pub use listeners::PlannedListener;
pub use notice::ConfigNotice;

use self::beans::{BeanPlan, PlannedConverter, PlannedTemplate, ProvidedBean, WiredBeans};
use self::converters::{COMPOSITE, ConverterSettings, ExternalConverter, missing_feature};
use self::factories::{NamedFactory, StandIn, factories};
use self::planning::{Arguments, DataSourcePlan, ListenerPlans, Planning};
use self::type_names::{check_type_name, converter_types};
use self::worker_beans::ConfiguredBean;
use crate::beans::{BeanOwner, BeanRequest, BeanType, Dependent};
use crate::config::{
    ConfigError, ConfigErrors, Configuration, Location, MessageConverterConfig, Setting,
    TemplateConfig, UnknownDestination, known_names, unknown_name,
};
use crate::listener::ListenerDef;
use crate::listener_container::ContainerSettings;

/// The name of the data source that stores the state shared by a service's instances, if the
/// application has several data sources.
pub(super) const PRIMARY_DATA_SOURCE: &str = "primary";

/// The startup plan: an application's components, resolved from the configuration but not yet
/// started.
pub(super) struct Plan {
    pub(super) factories: Vec<NamedFactory>,
    /// The bean definitions with their dependencies resolved. Empty if any bean is invalid.
    pub(super) beans: WiredBeans,
    pub(super) listeners: Vec<PlannedListener>,
    /// The id of each disabled listener, and the settings that it would have.
    pub(super) disabled_listeners: Vec<(&'static str, ContainerSettings)>,
    pub(super) notices: Vec<ConfigNotice>,
    /// The configured beans that are not created, because `application.send_only` is set.
    pub(super) omitted_beans: Vec<ConfiguredBean>,
}

/// The components and overrides that are supplied in code. They are combined with the configuration
/// to build a [`Plan`].
pub(super) struct PlanInputs<'a> {
    /// Connection factories registered in code.
    pub(super) factories: &'a [(String, ConnectionFactory)],
    /// Beans registered in code.
    pub(super) beans: &'a [ProvidedBean],
    /// The URL of the test kit's broker, or `None` if the test kit is not in use.
    pub(super) url: Option<&'a str>,
    pub(super) stand_in: Option<&'a dyn StandIn>,
    pub(super) listeners: &'a [ListenerDef],
    pub(super) clock: &'a Clock,
    pub(super) plannings: &'a [&'static dyn Planning],
    pub(super) arguments: &'a Arguments,
}

impl Plan {
    /// Builds the startup plan by resolving every name that the configuration refers to. Adds any
    /// errors to `problems`.
    pub(super) fn new(
        configuration: &Configuration,
        inputs: &PlanInputs<'_>,
        problems: &mut ConfigErrors,
    ) -> Self {
        let factories = factories(configuration, inputs, problems);
        let beans = BeanPlan::default();
        let mut planner = Planner {
            configuration,
            inputs,
            factories,
            beans,
            problems,
            notices: Vec::new(),
            disabled_listeners: Vec::new(),
        };

        planner.check_listener_ids();
        planner.check_propagated_headers();
        planner.beans();
        planner.data_sources();
        planner.templates();
        planner.default_template();

        let (dependents, listeners) = planner.listeners_with_extensions();
        planner.check_client_ids(&listeners);
        planner.check_consumer_groups(&listeners);
        planner.note_shared_groups(&listeners);

        let Planner {
            factories,
            beans,
            problems,
            notices,
            disabled_listeners,
            ..
        } = planner;
        let beans = beans.wire(&dependents, problems).unwrap_or_default();
        Self {
            factories,
            beans,
            listeners,
            disabled_listeners,
            notices,
            omitted_beans: Vec::new(),
        }
    }
}

/// Resolves the settings of listeners that are added to a running application. `inputs.beans` must
/// contain all of the application's beans.
pub(super) fn plan_additional_listeners(
    configuration: &Configuration,
    inputs: &PlanInputs<'_>,
    factories: Vec<NamedFactory>,
) -> Result<Vec<PlannedListener>, ConfigError> {
    let mut problems = ConfigErrors::default();
    let mut beans = BeanPlan::default();
    for bean in inputs.beans {
        beans.add_provided(bean);
    }

    let mut planner = Planner {
        configuration,
        inputs,
        factories,
        beans,
        problems: &mut problems,
        notices: Vec::new(),
        disabled_listeners: Vec::new(),
    };
    let (dependents, listeners) = planner.listeners_with_extensions();
    planner.notices.iter().for_each(ConfigNotice::log);
    planner.beans.wire(&dependents, planner.problems);

    problems.into_result(listeners)
}

struct Planner<'a> {
    configuration: &'a Configuration,
    inputs: &'a PlanInputs<'a>,
    factories: Vec<NamedFactory>,
    beans: BeanPlan,
    problems: &'a mut ConfigErrors,
    notices: Vec<ConfigNotice>,
    disabled_listeners: Vec<(&'static str, ContainerSettings)>,
}

impl Planner<'_> {
    /// Adds every bean except the templates to the plan. Templates are added later, because they
    /// may depend on converter beans.
    fn beans(&mut self) {
        let configured = &self.configuration.beans;
        for provided in self.inputs.beans {
            if !configured
                .iter()
                .any(|(name, table)| provided.replaces(name, table))
            {
                self.beans.add_provided(provided);
            }
        }

        let tables = &self.configuration.connection_factories;
        for NamedFactory {
            name,
            factory,
            location,
        } in &self.factories
        {
            self.beans
                .add_factory(name, location.clone(), Some(factory));
        }
        for (name, table) in tables.iter() {
            if !self
                .factories
                .iter()
                .any(|built| built.name == name && built.location.is_some())
            {
                self.beans
                    .add_factory(name, Some(table.url.location.clone()), None);
            }
        }

        let converters = self.configuration.message_converters.iter();
        let (composites, others): (Vec<_>, Vec<_>) =
            converters.partition(|(_, table)| table.converter_type.value == COMPOSITE);
        for (name, table) in others {
            self.add_converter(name, table);
        }

        for (name, table) in self.configuration.beans.iter() {
            let fakes = self
                .inputs
                .beans
                .iter()
                .filter(|provided| provided.replaces(name, table));
            // A fake that matches the bean by name takes precedence over a fake that matches only
            // by type.
            match fakes.min_by_key(|fake| fake.is_named_after_type) {
                Some(fake) => self.beans.add_provided(&ProvidedBean {
                    name: name.into(),
                    ..fake.clone()
                }),
                None => self.beans.add_bean(name, table, self.problems),
            }
        }

        // Composite converters come last, because they refer to other converters by name.
        for (name, table) in composites {
            self.add_converter(name, table);
        }
    }

    fn add_converter(&mut self, name: &str, table: &MessageConverterConfig) {
        let named = &table.converter_type;
        if let Some(found) = ExternalConverter::named(&named.value) {
            return self.beans.add_external_converter(
                name,
                table,
                found,
                self.inputs.url.is_some(),
                self.problems,
            );
        }

        if let Err(error) = check_type_name("message converter type", named, converter_types()) {
            self.problems.push(missing_feature(named).unwrap_or(error));
            return self.beans.add_invalid_converter(name, &table.location);
        }
        let Some(found) = ConverterType::named(&named.value).next() else {
            return self.beans.add_converter_bean(name, table, self.problems);
        };

        match ConverterSettings::read(table) {
            Ok(settings) => {
                let delegates = settings
                    .delegates
                    .iter()
                    .filter_map(|named| self.converter(Some(named)))
                    .collect();
                self.beans
                    .add_plain_converter(name, &table.location, found, settings, delegates);
            }
            Err(error) => {
                self.problems.push(error);
                self.beans.add_invalid_converter(name, &table.location);
            }
        }
    }

    /// Checks that one data source is named `primary` if there are several.
    ///
    /// Pauses are stored in a data source. Without an explicit choice, a newly added data source
    /// could take over that role. The stored pauses would no longer be found, and every paused
    /// listener would resume.
    fn check_primary_data_source(&mut self) {
        let sources = &self.configuration.data_sources;
        if let Some(second) = sources.values().nth(1)
            && sources.get(PRIMARY_DATA_SOURCE).is_none()
        {
            let reason = format!(
                "one of several data sources must be named `{PRIMARY_DATA_SOURCE}`, and keeps the \
                 pauses, shared limits and stored retries; rename the one that the service has \
                 used so far"
            );
            self.problems
                .push(ConfigError::invalid(second.location.clone(), reason));
        }
    }

    fn data_sources(&mut self) {
        self.check_primary_data_source();

        for (name, table) in self.configuration.data_sources.iter() {
            let dependent = format!("data source `{name}`");
            let key = format!("data_sources.{name}.connection_factory");
            let factory = self.factory(table.connection_factory.as_ref(), &dependent, &key);
            let Some(planning) = self.inputs.plannings.first() else {
                self.beans
                    .add_unsupported_data_source(name, table, self.problems);
                continue;
            };

            let source = DataSourcePlan {
                name,
                table,
                factory: factory.map(|named| named.factory),
                configuration: self.configuration,
                listeners: self.inputs.listeners,
                clock: self.inputs.clock,
                arguments: self.inputs.arguments,
                is_test: self.inputs.url.is_some(),
            };
            self.beans.add_data_source(
                name,
                &table.location,
                planning.define_data_source(&source, self.problems),
            );
        }
    }

    /// Resolves the listeners, and lets the extensions check and complete them.
    fn listeners_with_extensions(&mut self) -> (Vec<Dependent>, Vec<PlannedListener>) {
        let (mut dependents, mut listeners) = self.listeners();

        let mut plans = ListenerPlans {
            listeners: &mut listeners,
            configuration: self.configuration,
            factories: &self.factories,
            notices: &mut self.notices,
            problems: self.problems,
            conflicting: Vec::new(),
        };
        for planning in self.inputs.plannings {
            planning.plan_listeners(&mut plans);
        }

        dependents.retain(|dependent| match &dependent.owner {
            BeanOwner::Listener { id } => !plans.conflicting.contains(&id.as_str()),
            _ => true,
        });
        if self.configuration.application.send_only {
            // The console still decodes the listeners' messages, so it needs their converters. The
            // listeners' other beans are not needed.
            for dependent in &mut dependents {
                dependent
                    .dependencies
                    .retain(|it| it.request == BeanRequest::of::<dyn MessageConverter>());
            }
        }

        (dependents, listeners)
    }

    fn templates(&mut self) {
        for (name, table) in self.configuration.templates.iter() {
            let template = self.template(name, table);
            self.beans
                .add_template(name, table.location.clone(), template);
        }
    }

    fn template(&mut self, name: &str, table: &TemplateConfig) -> Option<PlannedTemplate> {
        let dependent = format!("template `{name}`");
        let factory = self.factory(
            table.connection_factory.as_ref(),
            &dependent,
            &format!("templates.{name}.connection_factory"),
        );
        let converter = self.converter(table.message_converter.as_ref());
        let destination = table
            .default_destination
            .as_ref()
            .map(|name| self.resolve_destination(name));
        let reply_queue = table.reply_destination.as_ref().map(|name| {
            self.check_destination(
                &name.location,
                self.configuration.destinations.queue(&name.value),
            )
        });

        let mut builder = self.template_builder(factory?.factory).send_options(
            SendOptions::default()
                .with_delivery_mode(table.delivery_mode)
                .with_priority(table.priority)
                .with_time_to_live(table.time_to_live)
                .with_delivery_delay(table.delivery_delay),
        );
        if let Some(destination) = destination {
            builder = builder.default_destination(destination?);
        }
        if let Some(queue) = reply_queue {
            builder = builder.reply_destination(queue?);
        }
        let builder = builder
            .receive_timeout(table.receive_timeout)
            .reply_timeout(table.reply_timeout)
            .no_local(table.no_local)
            .transacted(table.transacted)
            .session_pool_size(table.session_pool_size);

        Some(PlannedTemplate {
            builder,
            converter: converter?,
        })
    }

    fn template_builder(&self, factory: ConnectionFactory) -> JmsTemplateBuilder {
        // Only one connection can have the client id, and the durable listeners need it.
        JmsTemplate::builder(factory.without_client_id())
            .destination_resolver(Arc::new(self.configuration.destinations.clone()))
            .send_chain(self.send_chain())
    }

    fn factory(
        &mut self,
        named: Option<&Setting<String>>,
        dependent: &str,
        key: &str,
    ) -> Option<NamedFactory> {
        if let (None, [only]) = (named, &*self.factories) {
            return Some(only.clone());
        }

        let known: Vec<_> = self
            .factories
            .iter()
            .map(|factory| factory.name.clone())
            .collect();
        let tables = &self.configuration.connection_factories;
        match named {
            Some(named) => {
                let found = self
                    .factories
                    .iter()
                    .find(|factory| factory.name == named.value)
                    .cloned();
                // A factory with an invalid URL has already been reported. Do not also report it as
                // unknown.
                if found.is_none() && tables.get(&named.value).is_none() {
                    self.report_unknown("connection factory", named, known);
                }
                found
            }
            None => {
                if tables.names().count() != 1 {
                    let location = Location::in_code(key);
                    self.problems.push(ConfigError::no_connection_factory(
                        dependent.to_owned(),
                        location,
                        known,
                    ));
                }
                None
            }
        }
    }

    /// Resolves a `message_converter` setting. The value is looked up first as a bean name, then as
    /// a converter type name. Returns the JSON converter if the setting is absent.
    fn converter(&mut self, named: Option<&Setting<String>>) -> Option<PlannedConverter> {
        let Some(named) = named else {
            return Some(PlannedConverter::Instance(Arc::new(JsonConverter::new())));
        };
        let name = &named.value;
        if self.beans.has_converter(name) {
            return Some(PlannedConverter::Bean(named.clone()));
        }

        let mut registered = converter_types().filter(|(registered, _)| registered == name);
        if registered.next().is_none() {
            let types = converter_types().map(|(name, _)| name);
            let mut known: Vec<_> = self
                .beans
                .converters()
                .chain(types)
                .map(str::to_owned)
                .collect();
            known.sort();
            known.dedup();
            self.problems.push(
                missing_feature(named)
                    .unwrap_or_else(|| unknown_name("message converter", named, known)),
            );
            return None;
        }
        if let Err(error) = check_type_name("message converter type", named, converter_types()) {
            self.problems.push(error);
            return None;
        }

        if let Some(plain) = ConverterType::named(name).next() {
            return Some(PlannedConverter::Instance((plain.build)()));
        }
        let found = BeanType::all().find(|found| found.is_converter() && found.name == name)?;
        self.beans
            .add_converter_of_type(found, &named.location, self.problems);
        Some(PlannedConverter::Bean(named.clone()))
    }

    fn resolve_destination(&mut self, name: &Setting<String>) -> Option<Destination> {
        self.check_destination(
            &name.location,
            self.configuration.destinations.resolve(&name.value),
        )
    }

    fn check_destination(
        &mut self,
        location: &Location,
        result: Result<Destination, UnknownDestination>,
    ) -> Option<Destination> {
        let expected = |source: &UnknownDestination| match source {
            UnknownDestination::NotListed { known, .. } => format!(
                "a key of `[destinations]`, `queue://NAME` or `topic://NAME`; {}",
                known_names("available", known)
            ),
            UnknownDestination::KindMismatch { wanted, .. } => format!("the name of a {wanted}"),
            _ => "the name of a destination".to_owned(),
        };

        result
            .map_err(|source| {
                let expected = || expected(&source);
                let error = location.error(expected, |location| {
                    ConfigError::unknown_destination(location, source.clone())
                });
                self.problems.push(error);
            })
            .ok()
    }

    fn report_unknown(&mut self, kind: &'static str, named: &Setting<String>, known: Vec<String>) {
        self.problems.push(unknown_name(kind, named, known));
    }
}

/// Returns the source location to report when the setting `key` in a listener's definition is
/// invalid.
#[must_use]
pub fn in_definition(listener: &ListenerDef, key: &str) -> Location {
    Location::in_attribute(
        format!("listeners.{}.{key}", listener.id),
        listener.location,
    )
}
