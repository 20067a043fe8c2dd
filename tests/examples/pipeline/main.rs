//! End-to-end tests that run the examples, mainly `order_pipeline`, as child processes.

#![allow(clippy::unwrap_used, reason = "a panic in a test helper fails the test")]

mod dead_letters;
mod distributed;
mod expected;
mod mail_server;
mod program;

mod failures;
mod mails;
mod network;
mod poison_message;
mod rabbitmq;
mod resume;
mod small_examples;
mod smtp;
mod spring_samples;
mod standby;
mod summary;
mod web_shop;
