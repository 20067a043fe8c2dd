//! Converts messages according to the AMQP JMS mapping.
//!
//! The broker stores and filters JMS messages, which cannot represent every AMQP type. AMQP also
//! requires that the *bare message* (properties, application properties and body) reaches the
//! receiver unchanged. A message from an AMQP client therefore carries its original sections in
//! `amqp_sections`. The content of a text or binary body is omitted from them, so that it is stored
//! only once.

mod body;
mod identifier;
mod incoming;
mod outgoing;
mod sections;
#[cfg(test)]
mod tests;
mod value;

pub(crate) use incoming::decode;
pub(crate) use outgoing::encode;
pub(crate) use sections::Sections;
