//! A crash-safe pipeline that turns orders from CSV files into confirmation e-mails.
//!
//! When run without arguments, the program processes 320 sample orders, 20 of which are
//! deliberately invalid. Invalid orders go to a dead-letter queue. The exit code is 0 only if the
//! number of orders equals the number of e-mails plus the number of dead-lettered messages.
//!
//! This file and `config.toml` declare the pipeline. The modules do the rest:
//!
//! - `order` contains the business rules.
//! - `input` parses the CSV files.
//! - `mail` writes or sends the e-mails.
//! - `runner` publishes the orders and prints the summary.

mod input;
mod mail;
mod order;
mod runner;

use std::process::ExitCode;

use clap::Parser;
use corriere::prelude::*;

use crate::input::RawOrder;
use crate::mail::{Email, Mailer};
use crate::order::Order;
use crate::runner::Arguments;

/// Validates an order and produces its confirmation in one transaction.
///
/// Invalid orders are dead-lettered immediately, because a retry cannot fix them.
#[jms_listener(
    queue = "orders",
    ack = "transacted",
    concurrency = "2-8",
    send_to = "emails"
)]
async fn on_order(entry: RawOrder) -> Result<Email, ListenerError> {
    let order = Order::validate(&entry).or_dead_letter()?;
    Ok(Email::confirmation(&order))
}

/// Sends an e-mail. The message is acknowledged only after the send succeeds.
///
/// Transient failures are retried indefinitely with exponential backoff. Permanent failures are
/// dead-lettered.
#[jms_listener(
    queue = "emails",
    ack = "client",
    concurrency = "1-4",
    timeout = "30s",
    shutdown_timeout = "10s",
    redelivery(maximum_redeliveries = -1, initial_delay = "200ms", backoff_multiplier = 2, maximum_delay = "30s")
)]
async fn on_email(email: Email, mailer: Bean<Mailer>) -> Result<(), ListenerError> {
    match mailer.send(&email).await {
        Err(error) if error.is_permanent() => Err(error).or_dead_letter(),
        sent => sent.or_redeliver(),
    }
}

#[corriere::main]
async fn main() -> ExitCode {
    match runner::run(&Arguments::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("order_pipeline: {error}");
            ExitCode::FAILURE
        }
    }
}
