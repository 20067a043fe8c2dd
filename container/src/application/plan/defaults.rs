//! Auto-configuration: the components that an application gets if it does not define its own.

use std::path::Path;
use std::sync::Arc;

use corriere_core::cargo_feature;
use corriere_templates::{JmsTemplate, JsonConverter};

use super::beans::{PlannedConverter, PlannedTemplate};
use super::{PlanInputs, Planner};
use crate::beans::BeanRequest;
use crate::config::{ConfigError, ConfigErrors, Configuration, DEFAULT_TEMPLATE, Location};
use crate::extension;

/// The URL of the data source that an application gets if it has sagas but no data source.
pub(crate) const SAGA_DATABASE_KEY: &str = "data_sources.sagas.url";

/// Returns the default value of [`SAGA_DATABASE_KEY`], for a database in `directory`.
pub(crate) fn saga_database_url(directory: &Path) -> String {
    let path = directory.join("sagas.db").display().to_string();
    format!("sqlite:{}", path.replace('%', "%25").replace('?', "%3F").replace('#', "%23"))
}

/// Lets the extensions add a provider if the application has neither one nor a connection factory. Returns whether one was
/// added.
pub(in crate::application) fn add_provider(
    configuration: &mut Configuration,
    inputs: &PlanInputs<'_>,
    problems: &mut ConfigErrors,
) -> bool {
    let is_needed = configuration.local_provider.is_none()
        && configuration.connection_factories.is_empty()
        && inputs.factories.is_empty()
        && inputs.url.is_none();
    if !is_needed {
        return false;
    }
    for extension in extension::linked() {
        extension.add_default_provider(configuration);
    }
    if configuration.local_provider.is_none() {
        problems.push(ConfigError::Missing {
            location: Location::in_code("connection_factories.default.url"),
            expected: format!(
                "the URL of a broker, because the embedded one {}",
                cargo_feature::required("embedded")
            ),
        });
    }
    configuration.local_provider.is_some()
}

impl Planner<'_> {
    /// Adds a JSON template if the application has no template and exactly one connection factory.
    pub(super) fn default_template(&mut self) {
        let [only] = &*self.factories else { return };
        if self.beans.has_name_or_type(DEFAULT_TEMPLATE, BeanRequest::of::<JmsTemplate>()) {
            return;
        }
        let template = PlannedTemplate {
            builder: self.template_builder(only.factory.clone()),
            converter: PlannedConverter::Instance(Arc::new(JsonConverter::new())),
        };
        let location = Location::in_code(format!("templates.{DEFAULT_TEMPLATE}"));
        self.beans.add_template(DEFAULT_TEMPLATE, location, Some(template));
    }
}
