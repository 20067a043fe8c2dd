//! Auto-configuration: the components that an application gets if it does not define its own.

use std::sync::Arc;

use corriere_templates::{JmsTemplate, JsonConverter};

use super::beans::{PlannedConverter, PlannedTemplate};
use super::{PlanInputs, Planner};
use crate::beans::BeanRequest;
use crate::config::{Configuration, DEFAULT_TEMPLATE, Location};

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
