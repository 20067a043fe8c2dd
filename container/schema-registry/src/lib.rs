//! The message converter of the type `schema_registry`, for the wire format of Confluent's Schema
//! Registry.
//!
//! Applications do not call this crate. They enable the `schema-registry` feature of `corriere` and
//! configure the converter. The "Avro and the Schema Registry" chapter of the user guide describes
//! the behaviour.
//!
//! A conversion is synchronous, so it cannot wait for the registry. For sending, the `writers`
//! therefore fetch their schema ids at startup. For receiving, a listener or a template loads a
//! message's schema into the `cache` before it converts the message.

mod cache;
mod client;
mod converter;
mod extension;
mod frame;
mod settings;
mod writers;
