//! Tests that run other programs: the examples, and clients in Java and other languages.
//!
//! The Java programs use the ActiveMQ client, with and without Spring. They require a JDK and the
//! Debian packages `libactivemq-java` and `libspring-jms-java`. `cargo xtask interop` installs them
//! when run with sufficient privileges.

#![allow(
    clippy::unwrap_used,
    reason = "a panic in a test helper fails the test"
)]

mod amqp;
mod asyncapi;
mod broker_metrics;
mod clients;
mod console;
mod discovery;
mod examples;
mod external;
mod failover;
mod incidents;
mod jackson;
mod java;
mod jobs;
mod login;
mod matrix;
mod mqtt;
mod programs;
mod protobuf;
mod security;
mod selectors;
mod service_alerts;
mod service_console;
mod service_jobs_and_sagas;
mod soap;
mod suite;
mod test_broker;
mod tolerance;
mod udp;
mod web;
mod xa;
mod xmpp;
