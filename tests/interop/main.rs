//! Runs Java programs against the Corriere broker. The programs use the ActiveMQ client, with and without
//! Spring.
//!
//! The tests require a JDK and the Debian packages `libactivemq-java` and `libspring-jms-java`.
//! `cargo xtask interop` installs them when run with sufficient privileges.

#![allow(clippy::unwrap_used, reason = "a panic in a test helper fails the test")]
#![expect(clippy::unwrap_used, reason = "a panic here fails the test")]

mod amqp;
mod asyncapi;
mod broker_metrics;
mod clients;
mod console;
mod external;
mod failover;
mod jackson;
mod java;
mod login;
mod matrix;
mod programs;
mod security;
mod selectors;
mod suite;
mod test_broker;
mod xa;
