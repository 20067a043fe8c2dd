//! Generates an [AsyncAPI](https://www.asyncapi.com) 3.0 document from the listeners of an
//! application.

use corriere_core::{Destination, Message, Properties};
use corriere_templates::internal::DestinationRefInternals;
use corriere_templates::{DestinationRef, MessageConverter};
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use crate::application::PlannedListener;
use crate::listener::PayloadType;

/// Returns an AsyncAPI document that describes `listeners`.
///
/// The document has a channel for each destination, and a `receive` operation for each listener. A
/// saga also has a `send` operation for each destination constant that it passes to `Saga::send`.
/// `title` and `version` identify the application's API.
///
/// The document includes a schema for each payload type that implements `schemars::JsonSchema`. If
/// a listener's converter is a bean, the content type is included only once the application has
/// started, because the bean does not exist earlier.
///
/// ```no_run
/// // Needs Corriere's `asyncapi` feature.
/// use corriere::{Application, Error, asyncapi};
///
/// fn main() -> Result<(), Error> {
///     let listeners = Application::check("config.toml")?.listeners;
///     println!("{:#}", asyncapi::document("Shop", "1.0.0", &listeners));
///     Ok(())
/// }
/// ```
#[must_use]
pub fn document(title: &str, version: &str, listeners: &[PlannedListener]) -> Value {
    // AsyncAPI's schema format is a superset of JSON Schema draft 7.
    let settings = SchemaSettings::draft07()
        .with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut builder = Builder {
        channels: Map::new(),
        schemas: settings.into_generator(),
    };

    let mut operations = Map::new();
    for planned in listeners {
        operations.insert(key(planned.listener.id), builder.operation(planned));
        operations.extend(builder.saga_sends(planned));
    }

    json!({
        "asyncapi": "3.0.0",
        "info": { "title": title, "version": version },
        "channels": builder.channels,
        "operations": operations,
        "components": { "schemas": builder.schemas.take_definitions(true) },
    })
}

/// Collects the channels and payload schemas of an AsyncAPI document.
struct Builder {
    channels: Map<String, Value>,
    schemas: SchemaGenerator,
}

impl Builder {
    fn operation(&mut self, planned: &PlannedListener) -> Value {
        let PlannedListener {
            listener, settings, ..
        } = planned;
        let types = (listener.payload_types)();
        let content_type = content_type(&*settings.converter);
        let mut operation = self.add_channel(
            channel(&settings.destination),
            &types.received,
            content_type,
        );
        operation["action"] = json!("receive");

        if let Some(saga) = listener.saga {
            operation["x-saga"] = json!(saga);
        }
        if let Some(selector) = &settings.selector {
            operation["x-selector"] = json!(selector.to_string());
        }
        if let Some(subscription) = settings.subscription.name()
            && settings.subscription.is_durable()
        {
            operation["x-durable-subscription"] = json!(&**subscription);
        }

        if listener.replies {
            let dynamic = || {
                (
                    format!("reply.{}", key(listener.id)),
                    json!({ "address": null }),
                )
            };
            let reply_channel = settings.send_to.as_ref().map_or_else(dynamic, channel);
            operation["reply"] = self.add_channel(reply_channel, &types.replies, content_type);
            if settings.send_to.is_none() {
                operation["reply"]["address"] =
                    json!({ "location": "$message.header#/JMSReplyTo" });
            }
        }

        operation
    }

    /// Returns the ids and the definitions of a saga's `send` operations.
    fn saga_sends(&mut self, planned: &PlannedListener) -> Vec<(String, Value)> {
        let PlannedListener {
            listener, settings, ..
        } = planned;
        let Some(saga) = listener.saga else {
            return Vec::new();
        };

        let mut operations = Vec::new();
        for (destination, payload) in (listener.payload_types)().sent {
            // A send to an unknown destination name always fails, so leave that destination out of
            // the document.
            let Ok(resolved) = destination.resolve(&*settings.destination_resolver) else {
                continue;
            };
            let types = if matches!(destination, DestinationRef::Typed(..)) {
                vec![payload]
            } else {
                Vec::new()
            };

            let channel = channel(&resolved);
            let id = format!("{}.send.{}", key(saga), channel.0);
            let mut operation =
                self.add_channel(channel, &types, content_type(&*settings.converter));
            operation["action"] = json!("send");
            operation["x-saga"] = json!(saga);
            operations.push((id, operation));
        }

        operations
    }

    /// Adds a message definition to the channel for each payload type, creating the channel if
    /// necessary. Returns a JSON object with `$ref` links to the channel and to those definitions.
    fn add_channel(
        &mut self,
        (id, channel): (String, Value),
        types: &[PayloadType],
        content_type: Option<&str>,
    ) -> Value {
        let path = format!("#/channels/{id}");
        let channel = self.channels.entry(id).or_insert(channel);

        let mut messages = Vec::new();
        for payload in types {
            let name = key(&payload.name.replace("::", "."));
            let message = &mut channel["messages"][&name];
            message["title"] = json!(payload.name);
            #[cfg(feature = "protobuf")]
            let content_type = protobuf_content_type(payload).or(content_type);
            if let Some(content_type) = content_type {
                message["contentType"] = json!(content_type);
            }

            if let Some(generate) = payload.schema {
                let mut schema = generate(&mut self.schemas);
                // The generator converts only its named definitions to JSON Schema draft 7, so
                // convert this schema here.
                self.schemas
                    .transforms_mut()
                    .for_each(|transform| transform.transform(&mut schema));
                message["payload"] = schema.to_value();
            }

            let reference = json!({ "$ref": format!("{path}/messages/{name}") });
            if !messages.contains(&reference) {
                messages.push(reference);
            }
        }

        let mut references = json!({ "channel": { "$ref": path } });
        // An empty list would mean that the operation accepts no message at all.
        if !messages.is_empty() {
            references["messages"] = messages.into();
        }
        references
    }
}

/// Returns the id and the definition of a destination's channel.
fn channel(destination: &Destination) -> (String, Value) {
    let kind = destination.kind().scheme();
    let name = destination.name();
    (
        format!("{kind}.{}", key(name)),
        json!({ "address": name, "x-destination-type": kind }),
    )
}

/// Returns the media type of the format that `converter` decodes. Returns `None` unless the
/// converter decodes exactly one built-in format.
fn content_type(converter: &dyn MessageConverter) -> Option<&'static str> {
    let formats = [
        "application/json",
        "application/xml",
        "application/vnd.msgpack",
    ];
    let mut supported = formats.into_iter().filter(|format| {
        let mut message = Message::from_text("");
        message
            .set_property(Properties::CONTENT_TYPE, *format)
            .is_ok()
            && converter.matches_content_type(&message)
    });
    let first = supported.next()?;
    if supported.next().is_none() {
        Some(first)
    } else {
        None
    }
}

/// Returns the media type of a `Proto<T>`, which does not depend on the converter.
#[cfg(feature = "protobuf")]
fn protobuf_content_type(payload: &PayloadType) -> Option<&'static str> {
    use corriere_templates::converter::{PROTOBUF_CONTENT_TYPE, Proto};

    let wrapper = std::any::type_name::<Proto<()>>().strip_suffix("()>")?;
    payload
        .name
        .starts_with(wrapper)
        .then_some(PROTOBUF_CONTENT_TYPE)
}

/// Escapes `name` for use as an AsyncAPI object key and in a `$ref` path.
fn key(name: &str) -> String {
    let escape = |character| match character {
        'a'..='z' | 'A'..='Z' | '0'..='9' | '.' | '_' | '-' => String::from(character),
        _ => format!("_x{:X}_", u32::from(character)),
    };
    name.chars().map(escape).collect()
}
