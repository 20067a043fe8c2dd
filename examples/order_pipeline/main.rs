//! A crash-safe pipeline that turns orders from CSV files into confirmation e-mails.
//!
//! When run without arguments, the program processes 320 sample orders, 20 of which are deliberately invalid.
//! Invalid orders go to a dead-letter queue. The exit code is 0 only if the number of orders equals the
//! number of e-mails plus the number of dead-lettered messages.
//!
//! This file and `config.toml` declare the pipeline. `order` has the business rules, `input` parses CSV, `mail` writes
//! or sends the e-mails, and `runner` publishes the orders and prints the summary.

mod input;
mod mail;
mod order;
mod runner;

use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use corriere::prelude::*;

use crate::input::RawOrder;
use crate::mail::{Email, Mailer};
use crate::order::Order;
use crate::runner::Arguments;

const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Validates an order and produces its confirmation in one transaction.
///
/// Invalid orders are dead-lettered immediately, because a retry cannot fix them.
#[jms_listener(queue = "orders", ack = "transacted", concurrency = "2-8", send_to = "emails")]
async fn on_order(entry: RawOrder) -> Result<Email, ListenerError> {
    let order = Order::validate(&entry).or_dead_letter()?;
    Ok(Email::confirmation(&order))
}

/// Sends an e-mail. The message is acknowledged only after the send succeeds.
///
/// Transient failures are retried indefinitely with exponential backoff. Permanent failures are dead-lettered.
#[jms_listener(queue = "emails", ack = "client", concurrency = "1-4", container = "mailing")]
async fn on_email(email: Email, mailer: Bean<Mailer>, delivery: Delivery) -> Result<(), ListenerError> {
    match mailer.send(&email).await {
        Err(error) if error.is_permanent() => Err(error).or_dead_letter(),
        sent => sent.or_retry_after(retry_delay(delivery.delivery_count())),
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

/// Returns the retry delay, which starts at 0.2 s and doubles with each delivery, up to 30 s.
fn retry_delay(deliveries: u32) -> Duration {
    let doubled = 2_u32.saturating_pow(deliveries.saturating_sub(1));
    INITIAL_RETRY_DELAY.saturating_mul(doubled).min(MAX_RETRY_DELAY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delay_doubles_up_to_30_seconds() {
        let delays: Vec<_> = (1..=10).map(|count| retry_delay(count).as_millis()).collect();
        assert_eq!(delays, [200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 30_000, 30_000]);
        assert_eq!(retry_delay(u32::MAX), MAX_RETRY_DELAY);
    }
}
