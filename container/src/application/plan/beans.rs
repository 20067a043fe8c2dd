//! Collects an application's bean definitions before any bean is created.

use std::fmt;
use std::sync::Arc;

use corriere_config::internal::{ConfigErrorInternals, LocationInternals};
use corriere_core::nearest::nearest;
use corriere_core::{ConnectionFactory, cargo_feature};
use corriere_templates::{
    CompositeConverter, ConverterType, JmsTemplate, JmsTemplateBuilder, MessageConverter,
};

use super::converters::{ConverterSettings, ExternalConverter};
use super::data_source::DataSourceBean;
use super::type_names::check_type_name;
use crate::beans::{
    Bean, BeanBuildError, BeanConstructor, BeanDefinition, BeanInstance, BeanName, BeanOwner,
    BeanRequest, BeanSettings, BeanType, Beans, Dependency, Dependent, InjectionPoint, Node,
    Source, Wiring, instantiate, prepare, wire,
};
use crate::config::{
    BeanConfig, ConfigError, ConfigErrors, DataSourceConfig, Location, MessageConverterConfig,
    Setting,
};
use crate::internal::BeanInternals;

/// A bean instance registered through the application builder.
#[derive(Clone, Debug)]
pub(crate) struct ProvidedBean {
    pub(crate) name: BeanName,
    pub(crate) is_named_after_type: bool,
    /// Whether the bean is a test fake. A fake replaces any matching bean that a `[beans.NAME]`
    /// table defines.
    pub(crate) is_fake: bool,
    pub(crate) bean: Arc<BeanInstance>,
}

impl ProvidedBean {
    pub(crate) fn named(name: &str, bean: impl Into<Arc<BeanInstance>>) -> Self {
        Self {
            name: name.into(),
            is_named_after_type: false,
            is_fake: false,
            bean: bean.into(),
        }
    }

    /// Returns whether this bean is a test fake that replaces the configured bean `name`. A fake
    /// replaces the bean with the same name. A fake without an explicit name also replaces beans of
    /// the same type.
    pub(crate) fn replaces(&self, name: &str, table: &BeanConfig) -> bool {
        let has_type = |found: &BeanType| {
            found.name == table.bean_type.value
                && self.bean.provided_types().any(|own| own == found.bean)
        };
        self.is_fake
            && (*self.name == *name || (self.is_named_after_type && BeanType::all().any(has_type)))
    }
}

/// The message converter of a template or listener.
#[derive(Clone, Debug)]
pub(crate) enum PlannedConverter {
    /// A converter that has already been instantiated.
    Instance(Arc<dyn MessageConverter>),
    /// The name of a converter bean that will be created at startup.
    Bean(Setting<String>),
}

impl PlannedConverter {
    fn dependency(&self) -> Option<Dependency> {
        match self {
            Self::Instance(_) => None,
            Self::Bean(named) => Some(converter_dependency(named)),
        }
    }
}

/// Returns a dependency on the message converter bean whose name is the value of `named`.
pub(crate) fn converter_dependency(named: &Setting<String>) -> Dependency {
    Dependency {
        injection_point: InjectionPoint::Key {
            name: "message_converter",
            location: named.location.clone(),
        },
        request: BeanRequest::of::<dyn MessageConverter>(),
        name: Some(named.value.clone()),
    }
}

/// The definition of a messaging template. The template's message converter may not have been
/// instantiated yet.
#[derive(Debug)]
pub(crate) struct PlannedTemplate {
    pub(crate) builder: JmsTemplateBuilder,
    pub(crate) converter: PlannedConverter,
}

/// Bean definitions with all dependencies resolved.
#[derive(Default)]
pub(crate) struct WiredBeans {
    definitions: Vec<BeanDefinition>,
    wiring: Wiring,
    /// Bean names and types, in creation order.
    summaries: Vec<PlannedBean>,
}

impl WiredBeans {
    /// Creates the beans. See [`instantiate`].
    pub(crate) async fn instantiate(
        self,
        close_timeout: std::time::Duration,
    ) -> Result<Beans, ConfigError> {
        instantiate(self.definitions, &self.wiring, close_timeout).await
    }

    /// Returns the bean names and types, in creation order.
    pub(crate) fn summaries(self) -> Vec<PlannedBean> {
        self.summaries
    }
}

/// Bean definitions whose dependencies are not resolved yet.
#[derive(Default)]
pub(crate) struct BeanPlan {
    nodes: Vec<Node>,
    /// The definition of each bean, at the same index as in `nodes`. An entry is `None` if the
    /// definition is invalid.
    definitions: Vec<Option<BeanDefinition>>,
}

impl BeanPlan {
    pub(crate) fn add_provided(&mut self, provided: &ProvidedBean) {
        let name = provided.name.to_string();
        let owner = if provided.is_named_after_type {
            BeanOwner::NamedAfterType { name }
        } else {
            BeanOwner::Program { name }
        };
        let source = Source::Instance(Arc::clone(&provided.bean));
        self.add(
            &provided.name,
            owner,
            provided.bean.provided_types().collect(),
            Vec::new(),
            Some(source),
        );
    }

    /// Adds a connection factory.
    ///
    /// `location` is `None` for a factory registered in code. `factory` is `None` for an invalid
    /// factory whose error has already been reported.
    pub(crate) fn add_factory(
        &mut self,
        name: &str,
        location: Option<Location>,
        factory: Option<&ConnectionFactory>,
    ) {
        let owner = location.map_or_else(
            || BeanOwner::Program {
                name: name.to_owned(),
            },
            BeanOwner::Configuration,
        );
        let source = factory.map(|factory| {
            Source::Instance(Arc::new(BeanInstance::new(Bean::new(factory.clone()))))
        });
        self.add(
            name,
            owner,
            vec![BeanRequest::of::<ConnectionFactory>()],
            Vec::new(),
            source,
        );
    }

    /// Adds a template bean. `template` is `None` if the template's configuration is invalid, in
    /// which case the caller has already reported the error.
    pub(crate) fn add_template(
        &mut self,
        name: &str,
        location: Location,
        template: Option<PlannedTemplate>,
    ) {
        let dependencies = template
            .iter()
            .filter_map(|template| template.converter.dependency())
            .collect();
        let source = template.map(|PlannedTemplate { builder, converter }| {
            let constructor: BeanConstructor = Box::new(move |mut beans| {
                let build = move || {
                    let converter = match converter {
                        PlannedConverter::Instance(converter) => converter,
                        PlannedConverter::Bean(_) => {
                            beans.take::<dyn MessageConverter>()?.into_arc()
                        }
                    };
                    let template = builder.message_converter(converter).build();
                    let template: JmsTemplate =
                        template.map_err(|error| BeanBuildError::Constructor(error.into()))?;
                    Ok(BeanInstance::new(Bean::new(template)))
                };
                Box::pin(std::future::ready(build()))
            });
            Source::Constructor(constructor)
        });

        let owner = BeanOwner::Configuration(location);
        self.add(
            name,
            owner,
            vec![BeanRequest::of::<JmsTemplate>()],
            dependencies,
            source,
        );
    }

    /// Adds a bean defined by `[data_sources.NAME]`.
    pub(crate) fn add_data_source(
        &mut self,
        name: &str,
        location: &Location,
        bean: DataSourceBean,
    ) {
        let Some(constructor) = bean.constructor else {
            return self.add_unknown(name, location, bean.types);
        };
        let owner = BeanOwner::Configuration(location.clone());
        self.add(
            name,
            owner,
            bean.types,
            Vec::new(),
            Some(Source::Constructor(constructor)),
        );
    }

    /// Reports a `[data_sources.NAME]` table in a program without a database feature.
    pub(crate) fn add_unsupported_data_source(
        &mut self,
        name: &str,
        table: &DataSourceConfig,
        problems: &mut ConfigErrors,
    ) {
        let feature = cargo_feature::of_database_url(&table.url.value.0);
        let reason = format!("this data source {}", cargo_feature::required(feature));
        let source = BeanBuildError::Constructor(reason.into());
        problems.push(ConfigError::bean(table.location.clone(), source.into()));
        self.add_unknown(name, &table.location, Vec::new());
    }

    /// Adds a bean defined by `[beans.NAME]`.
    pub(crate) fn add_bean(&mut self, name: &str, table: &BeanConfig, problems: &mut ConfigErrors) {
        if let Some(own_table) = table_of_built_in_type(&table.bean_type.value) {
            let reason = format!("this type has its own table; use `[{own_table}.{name}]` instead");
            problems.push(ConfigError::invalid(
                table.bean_type.location.clone(),
                reason,
            ));
            return self.add_unknown(name, &table.location, Vec::new());
        }

        let found = bean_type(
            &table.bean_type,
            "bean type",
            BeanType::all().collect(),
            problems,
        );
        self.add_of_type(
            name,
            &table.location,
            found,
            &BeanSettings::from(&table.settings),
            problems,
        );
    }

    /// Adds a converter from a `[message_converters.NAME]` table. The converter is implemented by a
    /// `#[corriere::bean]` type.
    pub(crate) fn add_converter_bean(
        &mut self,
        name: &str,
        table: &MessageConverterConfig,
        problems: &mut ConfigErrors,
    ) {
        let found = BeanType::all().find(|found| found.name == table.converter_type.value);
        let found = found.ok_or_else(|| vec![BeanRequest::of::<dyn MessageConverter>()]);
        self.add_of_type(
            name,
            &table.location,
            found,
            &BeanSettings::from(&table.settings),
            problems,
        );
    }

    /// Adds a converter from a `[message_converters.NAME]` table whose type another crate supplies.
    pub(super) fn add_external_converter(
        &mut self,
        name: &str,
        table: &MessageConverterConfig,
        found: &ExternalConverter,
        is_test: bool,
        problems: &mut ConfigErrors,
    ) {
        let settings = BeanSettings::from(&table.settings);
        match (found.prepare)(settings.clone(), is_test) {
            Ok(constructor) => {
                let owner = BeanOwner::Configuration(table.location.clone());
                let provided = vec![BeanRequest::of::<dyn MessageConverter>()];
                self.add(
                    name,
                    owner,
                    provided,
                    Vec::new(),
                    Some(Source::Constructor(constructor)),
                );
            }
            Err(source) => {
                let location = settings
                    .location_of(&source)
                    .unwrap_or(&table.location)
                    .clone();
                problems.push(ConfigError::bean(location, source.into()));
                self.add_invalid_converter(name, &table.location);
            }
        }
    }

    /// Adds a converter that is referenced by its type name and has no configuration table.
    pub(crate) fn add_converter_of_type(
        &mut self,
        found: &'static BeanType,
        location: &Location,
        problems: &mut ConfigErrors,
    ) {
        self.add_of_type(
            found.name,
            location,
            Ok(found),
            &BeanSettings::default(),
            problems,
        );
    }

    /// Returns whether the bean `name` is a message converter. Also returns `true` if the bean's
    /// type is unknown, because the bean could be a converter.
    pub(crate) fn has_converter(&self, name: &str) -> bool {
        let request = BeanRequest::of::<dyn MessageConverter>();
        let mut named = self.nodes.iter().filter(|node| &*node.name == name);
        named.any(|node| node.is_type_guessed || node.provided_types.contains(&request))
    }

    /// Returns whether any bean has the given name or provides the requested type.
    pub(crate) fn has_name_or_type(&self, name: &str, request: BeanRequest) -> bool {
        self.nodes
            .iter()
            .any(|node| &*node.name == name || node.provided_types.contains(&request))
    }

    /// Returns the names of all message converters.
    pub(crate) fn converters(&self) -> impl Iterator<Item = &str> {
        let request = BeanRequest::of::<dyn MessageConverter>();
        let nodes = self
            .nodes
            .iter()
            .filter(move |node| node.provided_types.contains(&request));
        nodes.map(|node| &*node.name)
    }

    /// Resolves the dependencies of every bean and of `dependents`, and adds any errors to
    /// `problems`. Returns `None` if a dependency cannot be resolved or a bean is invalid.
    pub(crate) fn wire(
        self,
        dependents: &[Dependent],
        problems: &mut ConfigErrors,
    ) -> Option<WiredBeans> {
        match wire(&self.nodes, dependents) {
            Ok(wiring) => {
                let definitions = self.definitions.into_iter().collect::<Option<Vec<_>>>()?;
                let ordered = wiring
                    .order
                    .iter()
                    .filter_map(|index| self.nodes.get(*index));
                let summaries = ordered.map(|node| PlannedBean {
                    name: node.name.to_string(),
                    type_name: node
                        .provided_types
                        .first()
                        .map_or("", |primary| (primary.type_name)()),
                });
                Some(WiredBeans {
                    summaries: summaries.collect(),
                    definitions,
                    wiring,
                })
            }
            Err(errors) => {
                for error in errors {
                    let excerpts = error.excerpts();
                    problems.push(ConfigError::wiring(error.into(), excerpts));
                }
                None
            }
        }
    }

    /// Adds a configured bean. `found` is the result of looking up its type with [`bean_type`]. If
    /// the lookup failed, adds a placeholder instead, to avoid cascading errors in the beans that
    /// depend on this bean.
    fn add_of_type(
        &mut self,
        name: &str,
        location: &Location,
        found: Result<&'static BeanType, Vec<BeanRequest>>,
        settings: &BeanSettings,
        problems: &mut ConfigErrors,
    ) {
        let found = match found {
            Ok(found) => found,
            Err(guessed) => return self.add_unknown(name, location, guessed),
        };

        let constructor = prepare(|| (found.prepare)(settings.clone()));
        let constructor = constructor.map_err(|source| {
            let location = settings.location_of(&source).unwrap_or(location).clone();
            problems.push(ConfigError::bean(location, source.into()));
        });

        let dependencies = Dependency::from_arguments(found.arguments);
        let owner = BeanOwner::Configuration(location.clone());
        self.add(
            name,
            owner,
            found.provided_types(),
            dependencies,
            constructor.ok().map(Source::Constructor),
        );
    }

    /// Adds a converter of the registered [`ConverterType`] `found`. If `delegates` is not empty,
    /// adds a composite converter that forwards to the delegates instead.
    pub(super) fn add_plain_converter(
        &mut self,
        name: &str,
        location: &Location,
        found: &'static ConverterType,
        settings: ConverterSettings,
        delegates: Vec<PlannedConverter>,
    ) {
        let dependencies = delegates
            .iter()
            .filter_map(PlannedConverter::dependency)
            .collect();
        let constructor: BeanConstructor = Box::new(move |mut beans| {
            let build = move || {
                let mut converters = Vec::new();
                for delegate in delegates {
                    converters.push(match delegate {
                        PlannedConverter::Instance(converter) => converter,
                        PlannedConverter::Bean(_) => {
                            beans.take::<dyn MessageConverter>()?.into_arc()
                        }
                    });
                }
                let converter = if converters.is_empty() {
                    (found.build)()
                } else {
                    Arc::new(CompositeConverter::new(converters))
                };
                Ok(BeanInstance::converter(settings.apply_to(converter).into()))
            };
            Box::pin(std::future::ready(build()))
        });

        let owner = BeanOwner::Configuration(location.clone());
        let provided = vec![BeanRequest::of::<dyn MessageConverter>()];
        self.add(
            name,
            owner,
            provided,
            dependencies,
            Some(Source::Constructor(constructor)),
        );
    }

    /// Adds a placeholder for a converter whose configuration error has already been reported.
    pub(super) fn add_invalid_converter(&mut self, name: &str, location: &Location) {
        self.add_unknown(
            name,
            location,
            vec![BeanRequest::of::<dyn MessageConverter>()],
        );
    }

    fn add_unknown(&mut self, name: &str, location: &Location, guessed: Vec<BeanRequest>) {
        self.add(
            name,
            BeanOwner::Configuration(location.clone()),
            guessed,
            Vec::new(),
            None,
        );
        if let Some(added) = self.nodes.last_mut() {
            added.is_type_guessed = true;
        }
    }

    fn add(
        &mut self,
        name: &str,
        owner: BeanOwner,
        provided_types: Vec<BeanRequest>,
        dependencies: Vec<Dependency>,
        source: Option<Source>,
    ) {
        let location = match &owner {
            BeanOwner::Configuration(location) => location.clone(),
            _ => Location::in_code(format!("beans.{name}")),
        };

        let name = BeanName::from(name);
        self.nodes.push(Node {
            name: Arc::clone(&name),
            owner,
            provided_types,
            dependencies,
            is_type_guessed: false,
        });
        self.definitions.push(source.map(|source| BeanDefinition {
            name,
            location,
            source,
        }));
    }
}

/// Looks up a bean type by name.
///
/// If the name is unknown or ambiguous, adds an error to `problems`. The dependency checks should
/// still run, so the function guesses that the most similar name was meant. The `Err` value lists
/// the Rust types that the guessed bean could be injected as.
fn bean_type(
    named: &Setting<String>,
    kind: &'static str,
    types: Vec<&'static BeanType>,
    problems: &mut ConfigErrors,
) -> Result<&'static BeanType, Vec<BeanRequest>> {
    let registered = types
        .iter()
        .map(|found| (found.name, (found.bean.type_name)()));
    let checked = check_type_name(kind, named, registered);

    let intended = match &checked {
        Ok(()) => Some(named.value.clone()),
        Err(_) if types.iter().any(|found| found.name == named.value) => Some(named.value.clone()),
        Err(_) => nearest(&named.value, types.iter().map(|found| found.name)).map(str::to_owned),
    };
    let mut found = types
        .into_iter()
        .filter(|found| intended.as_deref() == Some(found.name));

    match (checked, found.next()) {
        (Ok(()), Some(only)) => Ok(only),
        (checked, first) => {
            if let Err(error) = checked {
                problems.push(error);
            }
            Err(first
                .into_iter()
                .chain(found)
                .flat_map(BeanType::provided_types)
                .collect())
        }
    }
}

/// Returns the table that defines what Spring would declare as a bean of the type `type_name`.
/// Returns `None` if the application has its own bean type with that name.
fn table_of_built_in_type(type_name: &str) -> Option<&'static str> {
    if BeanType::all().any(|found| found.name == type_name) {
        return None;
    }

    let class = type_name
        .rsplit(['.', ':'])
        .next()?
        .replace(['_', '-'], "")
        .to_lowercase();
    Some(match class.as_str() {
        "template"
        | "jmstemplate"
        | "jmsmessagingtemplate"
        | "rabbittemplate"
        | "kafkatemplate" => "templates",
        "queue" | "topic" | "activemqqueue" | "activemqtopic" => "destinations",
        _ if class.ends_with("connectionfactory") => "connection_factories",
        _ if class.ends_with("messageconverter") => "message_converters",
        _ if class.ends_with("datasource") => "data_sources",
        _ if class.contains("listenercontainer") => "listener_containers",
        _ => return None,
    })
}

/// A bean in a [`ValidationReport`](super::check::ValidationReport).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlannedBean {
    /// The bean name.
    pub name: String,
    /// The Rust type name.
    pub type_name: &'static str,
}

impl fmt::Display for PlannedBean {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`: {}", self.name, self.type_name)
    }
}
