//! Auto-configuration: the components that an application gets if it does not define its own.

use std::sync::Arc;

use corriere_config::internal::{DocumentInternals, LocationInternals};
use corriere_templates::{JmsTemplate, JsonConverter};

use super::beans::{PlannedConverter, PlannedTemplate};
use super::{ConfigNotice, PlanInputs, Planner};
use crate::beans::BeanRequest;
use crate::config::{Configuration, DEFAULT_TEMPLATE, Document, Location};

/// Returns whether the application has neither a provider of its own nor a connection factory.
pub(in crate::application) fn needs_provider(configuration: &Configuration, inputs: &PlanInputs<'_>) -> bool {
    configuration.local_provider.is_none()
        && configuration.connection_factories.is_empty()
        && inputs.factories.is_empty()
        && inputs.url.is_none()
}

/// Returns the warning about an embedded broker that keeps its messages in memory, unless the user has asked for that.
pub(in crate::application) fn memory_notice(
    configuration: &Configuration,
    document: &Document,
) -> Option<ConfigNotice> {
    if configuration.local_provider.as_ref()?.is_persistent || document.contains(&["broker", "persistent"]) {
        return None;
    }
    if !has_postgres_variable(document) {
        Some(ConfigNotice::InMemoryBroker)
    } else if document.contains(&["broker"]) {
        Some(ConfigNotice::DatabaseUrlBesideBroker)
    } else {
        // With the `postgres` feature, `DATABASE_URL` would have defined a data source, and the queues would be there.
        Some(ConfigNotice::DatabaseUrlWithoutFeature)
    }
}

/// Returns whether `DATABASE_URL` names a PostgreSQL database.
pub(in crate::application) fn has_postgres_variable(document: &Document) -> bool {
    let url = document.variable("DATABASE_URL").unwrap_or_default();
    url.starts_with("postgres://") || url.starts_with("postgresql://")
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
