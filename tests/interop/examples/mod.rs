//! End-to-end tests that run the examples, mainly `order_pipeline`, as child processes.

mod collector;
mod dead_letters;
mod distributed;
mod expected;
mod mail_server;
pub(crate) mod program;

mod checkout;
mod failures;
mod mails;
mod network;
mod poison_message;
mod rabbitmq;
mod replication;
mod resume;
mod small_examples;
mod smtp;
mod spring_samples;
mod standby;
mod summary;
mod web_shop;
