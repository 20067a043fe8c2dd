//! Sends JSON to a destination that the service listens to.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use axum::{Extension, Json};
use corriere_container::internal::ListenerContainerInternals;
use corriere_container::listener_container::{ContainerSettings, ListenerContainer};
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::ProviderError;
use corriere_core::text::error_chain;
use corriere_core::{Destination, JmsError};
use corriere_json::TypedValue;
use corriere_templates::internal::JmsTemplateBuilderInternals;
use corriere_templates::{JmsTemplate, JsonConverter, TemplateError};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::{WithCaller, WithService, body};
use crate::audit::AuditKind;
use crate::error::{ApiError, ApiResult};
use crate::service::Service;

/// The prefixes of the property names that an operator must not set. Such properties could repeat a
/// message endlessly, replace another message, or forge the sender.
const RESERVED_PREFIXES: [&str; 6] = ["JMS", "AMQ_", "_AMQ", "scheduledJobId", "corriere", "dlq"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SendRequest {
    destination: String,
    payload: Box<RawValue>,
    group: Option<String>,
    properties: Option<Box<RawValue>>,
}

/// Returns the destinations that the form offers.
pub(super) async fn destinations(Extension(service): WithService) -> Json<Vec<Value>> {
    let mut destinations = BTreeMap::new();
    for container in receivers(&service) {
        let settings = container.settings();
        for destination in settings
            .destination
            .members()
            .filter(Destination::is_physical)
        {
            destinations.insert(
                destination.to_string(),
                reaches_others(settings, &destination),
            );
        }
    }
    let describe =
        |(name, reaches_others)| json!({ "destination": name, "reaches_others": reaches_others });
    Json(destinations.into_iter().map(describe).collect())
}

pub(super) async fn send(
    Extension(service): WithService,
    Extension(caller): WithCaller,
    Json(request): Json<SendRequest>,
) -> ApiResult<Json<Value>> {
    caller.check_may_send()?;

    let destination: Destination = request.destination.parse().map_err(ApiError::bad_request)?;
    let listens = |container: &ListenerContainer| {
        destination.is_physical() && container.settings().destination.includes(&destination)
    };
    let Some(container) = receivers(&service).find(listens) else {
        return Err(ApiError::not_found(format!(
            "no listener of this service receives from `{destination}`; a topic has the form `topic://events`"
        )));
    };

    let properties: BTreeMap<String, TypedValue> = match &request.properties {
        Some(json) => body::parse(json)?,
        None => BTreeMap::new(),
    };
    let names = Vec::from_iter(properties.keys().map(String::as_str));
    for name in &names {
        check_property_name(name)?;
    }

    let mut clauses = vec![format!("send a message to `{destination}`")];
    if let Some(group) = &request.group {
        clauses.push(format!("in the group `{group}`"));
    }
    if !names.is_empty() {
        clauses.push(format!("with the properties `{}`", names.join("`, `")));
    }
    caller.audit(clauses.join(", "));

    let template = template_for(&service, container.settings()).map_err(ApiError::unavailable)?;
    let mut send = template.to(&destination);
    if let Some(group) = &request.group {
        send = send.group(group);
    }
    for (name, TypedValue(value)) in &properties {
        send = send.property(name, value.clone());
    }

    let converter: &dyn Any = &*container.settings().converter;
    let sent = if converter.is::<JsonConverter>() {
        // The payload is not parsed, because parsing would round numbers that have more digits than
        // an `f64` can hold.
        send.convert_and_send(&request.payload).await
    } else {
        let payload: Value = body::parse(&request.payload)?;
        send.convert_and_send(&payload).await
    };
    let id = sent.map_err(|error| match error {
        TemplateError::Client(
            cause @ (JmsError::Message(_)
            | JmsError::Provider(
                ProviderError::InvalidMessage(_) | ProviderError::Remote { .. },
            )),
        ) => ApiError::bad_request(cause),
        TemplateError::Client(cause) => ApiError::unavailable(cause),
        error => ApiError::bad_request(error_chain(&error)),
    })?;

    caller.audit_as(
        AuditKind::Receipt,
        format!("sent message {id} to `{destination}`"),
    );
    service.counter.invalidate();
    Ok(Json(json!({ "message_id": id.to_string() })))
}

/// Refuses a property that an operator must not set, in a send or in an edit.
pub(super) fn check_property_name(name: &str) -> ApiResult<()> {
    if RESERVED_PREFIXES
        .iter()
        .any(|prefix| name.starts_with(prefix))
    {
        return Err(ApiError::bad_request(format!(
            "property `{}` controls the broker or Corriere, so the console does not send it",
            name.escape_debug()
        )));
    }
    Ok(())
}

/// Returns the listeners that take messages from senders. A job is left out, because it receives
/// only the messages that trigger its runs.
fn receivers(service: &Service) -> impl Iterator<Item = ListenerContainer> {
    service
        .registry
        .all()
        .into_iter()
        .filter(|container| container.settings().job.is_none())
}

/// Returns whether other services can also receive a message that is sent to this listener. They
/// can if they subscribe to the same topic, or use another consumer group on Kafka.
fn reaches_others(settings: &ContainerSettings, destination: &Destination) -> bool {
    let ContainerSettings {
        factory,
        subscription,
        cursor,
        ..
    } = settings;
    let group = factory
        .provider()
        .ok()
        .and_then(|it| it.consumer_group(destination, subscription, factory.client_id(), cursor));
    destination.is_topic() || group.is_some()
}

/// Returns the application's template for the broker of a listener, with the converter that the
/// listener reads with.
fn template_for(
    service: &Service,
    listener: &ContainerSettings,
) -> Result<JmsTemplate, TemplateError> {
    let mut templates = service.templates.iter().filter_map(Weak::upgrade);
    let template =
        match templates.find(|template| template.connection_factory().is_same(&listener.factory)) {
            Some(template) => JmsTemplate::clone(&template),
            None => {
                // Only one connection at a time can use a client id, so this connection must not
                // take the listener's id.
                let factory = listener.factory.clone().without_client_id();
                JmsTemplate::builder(factory)
                    .send_chain(listener.send_chain.clone())
                    .build()?
            }
        };
    Ok(template.with_message_converter(Arc::clone(&listener.converter)))
}
