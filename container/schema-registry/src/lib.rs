//! The message converter of the type `schema_registry`, for the wire format of Confluent's Schema Registry.
//!
//! Applications do not call this crate. They enable the `schema-registry` feature of `corriere` and configure the
//! converter. The "Avro and the Schema Registry" chapter of the user guide describes the behaviour.
//!
//! A conversion cannot wait for the network. The `writers` therefore get their ids at startup, and a listener or a template
//! fills the `cache` with a message's schema before it converts the message.

mod avro;
mod cache;
mod client;
mod converter;
mod extension;
mod frame;
mod settings;
mod writers;
