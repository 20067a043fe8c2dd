//! The format that takes its schemas from a registry.

use std::fmt::{Debug, Display};
use std::sync::Arc;

use corriere_core::{Body, Message, Value};
use serde::Serialize;

use super::node::Node;
use super::{AvroSchema, forms};
use crate::converter::dispatch::dispatched_methods;
use crate::converter::format::{Format, Target};
use crate::converter::{
    ConversionError, JsonConverter, MessageConverter, SchemaSource, serialized_name,
};

/// Selects the schema and the framing of each message. No method waits for a server.
pub trait Registry: SchemaSource + Debug {
    /// Returns how to write the type with this serde name.
    ///
    /// # Errors
    /// Fails if the type has no schema, or if the schema's id is not known yet.
    fn outgoing(&self, type_name: Option<&str>) -> Result<Outgoing<'_>, ConversionError>;

    /// Returns how to read `message`.
    ///
    /// # Errors
    /// Fails if the framing is invalid, or if the schema is unknown or unavailable.
    fn incoming<'a>(&self, message: &'a Message) -> Result<Incoming<'a>, ConversionError>;

    /// Returns `true` if the body of `message` starts with the id of a schema.
    fn is_framed(&self, message: &Message) -> bool;
}

/// The form in which a value is sent.
#[derive(Debug)]
pub enum Outgoing<'a> {
    /// The header of the body, and the schema of the Avro that follows the header.
    Avro(Vec<u8>, &'a AvroSchema),
    /// Plain JSON, and the schema that the value must nevertheless fit.
    Json(Option<&'a AvroSchema>),
}

/// The content of a received message, without its framing.
#[derive(Debug)]
pub enum Incoming<'a> {
    /// The id of the writer's schema, that schema, and the encoded value.
    Avro(i32, Arc<AvroSchema>, &'a [u8]),
    /// JSON or no body. If the message is framed, this holds a copy without the framing.
    Json(Option<Box<Message>>),
}

/// The converter of the type `schema_registry`.
#[derive(Debug)]
pub struct AvroConverter(pub Arc<dyn Registry>);

impl AvroConverter {
    /// Returns the message for `node`, or `None` if the value must be sent as JSON.
    fn write_node(
        &self,
        node: &Node,
        type_name: Option<&str>,
    ) -> Result<Option<Message>, ConversionError> {
        if matches!(node, Node::None | Node::Unit(_)) && type_name.is_none() {
            // A tombstone has no schema.
            return Ok(Some(Message::new(Body::Empty)));
        }

        match self.0.outgoing(type_name)? {
            Outgoing::Avro(mut body, schema) => {
                let forms = schema
                    .write(node, &mut body)
                    .map_err(ConversionError::write)?;
                let mut message = Message::from_bytes(body);
                if let Some(notes) = forms.to_property() {
                    message.set_property(forms::PROPERTY, notes)?;
                }
                Ok(Some(message))
            }
            Outgoing::Json(Some(schema)) => {
                schema
                    .write(node, &mut Vec::new())
                    .map_err(ConversionError::write)?;
                Ok(None)
            }
            Outgoing::Json(None) => Ok(None),
        }
    }
}

impl Format for AvroConverter {
    fn write<T: Serialize + ?Sized>(&self, value: &T) -> Result<Message, ConversionError> {
        let node = Node::of(value).map_err(ConversionError::write)?;
        match self.write_node(&node, serialized_name(value))? {
            Some(message) => Ok(message),
            None => JsonConverter::new().write(value),
        }
    }

    fn parse(&self, message: &Message, target: &mut impl Target) -> Result<(), ConversionError> {
        match self.0.incoming(message)? {
            Incoming::Avro(id, schema, payload) => {
                let property = message.properties().get(forms::PROPERTY);
                let notes = property.and_then(Value::as_str).map(forms::parse);
                schema
                    .read(payload, &notes.unwrap_or_default(), target)
                    .map_err(|error| unreadable(message, id, &error))
            }
            Incoming::Json(plain) => {
                JsonConverter::new().parse(plain.as_deref().unwrap_or(message), target)
            }
        }
    }
}

impl MessageConverter for AvroConverter {
    dispatched_methods!();

    fn matches_content_type(&self, message: &Message) -> bool {
        self.0.is_framed(message)
    }

    fn schemas(&self) -> Option<&dyn SchemaSource> {
        Some(&*self.0)
    }
}

/// Creates the error for a `message` that cannot be read with the schema that it names.
pub fn unreadable(message: &Message, schema_id: i32, reason: &dyn Display) -> ConversionError {
    ConversionError::read(message, format!("schema {schema_id}: {reason}"))
}
