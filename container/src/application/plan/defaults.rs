//! Auto-configuration: the components that an application gets if it does not define its own.

use std::sync::Arc;

use corriere_config::internal::{DocumentInternals, LocationInternals};
use corriere_core::cargo_feature;
use corriere_templates::{JmsTemplate, JsonConverter};

use super::beans::{PlannedConverter, PlannedTemplate};
use super::{ConfigNotice, PlanInputs, Planner};
use crate::beans::BeanRequest;
use crate::config::{Configuration, DEFAULT_TEMPLATE, Document, Location};

/// Returns whether the application has neither a provider of its own nor a connection factory.
pub(in crate::application) fn needs_provider(
    configuration: &Configuration,
    inputs: &PlanInputs<'_>,
) -> bool {
    configuration.local_provider.is_none()
        && configuration.connection_factories.is_empty()
        && inputs.factories.is_empty()
        && inputs.url.is_none()
}

/// Returns warnings if the application may be using the embedded broker by accident.
///
/// An explicit `broker.persistent` setting shows that the choice is deliberate, and suppresses the
/// warnings.
pub(in crate::application) fn embedded_broker_notices(
    configuration: &Configuration,
    document: &Document,
    defines_data_source: bool,
    allows_default_store: bool,
) -> Vec<ConfigNotice> {
    let mut notices = Vec::new();
    let Some(provider) = &configuration.local_provider else {
        return notices;
    };
    if document.contains(&["broker", "persistent"]) {
        return notices;
    }

    // If the user has defined a data source, `DATABASE_URL` may be meant for that data source.
    if !defines_data_source
        && let Some(reason) = why_database_url_is_ignored(document, provider.is_persistent)
    {
        notices.push(ConfigNotice::DatabaseUrlIgnored { reason });
    }
    if !provider.is_persistent && !allows_default_store {
        notices.push(ConfigNotice::InMemoryBroker);
    }

    notices
}

/// Explains why the queues are in the embedded broker although `DATABASE_URL` is set. Returns
/// `None` if the variable may already be in use for the queues.
fn why_database_url_is_ignored(document: &Document, is_persistent: bool) -> Option<String> {
    if document.variable("DATABASE_URL")?.is_empty()
        || document.contains(&["broker", "store", "url"])
        || document.contains(&["data_sources", "database"])
    {
        return None;
    }

    if !has_postgres_variable(document) {
        // If the user has given the broker a store, a URL for another kind of database is most
        // likely meant for another part of the program.
        return (!is_persistent).then(|| "its value does not begin with `postgres://`".to_owned());
    }
    if document.contains(&["broker"]) {
        return Some(
            "`[broker]` takes precedence; remove that table, or set `broker.persistent` if you want the embedded broker"
                .to_owned(),
        );
    }

    // The `postgres` feature must be disabled. Otherwise `DATABASE_URL` would have defined a data
    // source, and the queues would be in that database.
    Some(format!(
        "keeping them there {}",
        cargo_feature::required("postgres")
    ))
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
        if self
            .beans
            .has_name_or_type(DEFAULT_TEMPLATE, BeanRequest::of::<JmsTemplate>())
        {
            return;
        }

        let template = PlannedTemplate {
            builder: self.template_builder(only.factory.clone()),
            converter: PlannedConverter::Instance(Arc::new(JsonConverter::new())),
        };
        let location = Location::in_code(format!("templates.{DEFAULT_TEMPLATE}"));
        self.beans
            .add_template(DEFAULT_TEMPLATE, location, Some(template));
    }
}
