//! Auto-configuration: the components that an application gets if it does not define its own.

use std::path::Path;
use std::sync::Arc;

use corriere_templates::{JmsTemplate, JsonConverter};

use super::beans::{PlannedConverter, PlannedTemplate};
use super::{PlanInputs, Planner};
use crate::beans::BeanRequest;
use crate::config::{Configuration, DEFAULT_TEMPLATE, Location};

/// The URL of the data source that an application gets if it has sagas but no data source.
pub(crate) const SAGA_DATABASE_KEY: &str = "data_sources.sagas.url";

/// Returns the default value of [`SAGA_DATABASE_KEY`], for a database in `directory`.
pub(crate) fn saga_database_url(directory: &Path) -> String {
    let path = directory.join("sagas.db").display().to_string();
    format!("sqlite:{}", path.replace('%', "%25").replace('?', "%3F").replace('#', "%23"))
}

/// Returns whether the application has neither a provider of its own nor a connection factory.
pub(in crate::application) fn needs_provider(configuration: &Configuration, inputs: &PlanInputs<'_>) -> bool {
    configuration.local_provider.is_none()
        && configuration.connection_factories.is_empty()
        && inputs.factories.is_empty()
        && inputs.url.is_none()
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
