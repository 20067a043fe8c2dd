//! Runs the pipeline on a remote broker (`--url`), with any number of worker processes.
//!
//! The listeners are the same as with the embedded broker, but progress is tracked differently.
//! Brokers have no common API for statistics, so the workers report the outcome of each order on a
//! queue.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use corriere::core::{AcknowledgeMode, ConnectionId};
use corriere::listener::Outcome;
use corriere::middleware::{Middleware, Next, async_trait};
use corriere::prelude::*;
use tokio::time::timeout;

use super::error::RunError;
use super::reader::Input;
use super::summary::Summary;

/// The number of sends that are in flight at once, so that the broker can combine their fsyncs.
const BATCH_SIZE: u64 = 64;

/// Middleware that reports the outcome of each order on the `outcomes` queue, under the order's
/// correlation ID. The report is empty if the e-mail was sent, and contains the cause if the order
/// was dead-lettered.
pub(crate) struct ReportOutcome;

#[async_trait]
impl Middleware for ReportOutcome {
    async fn handle(&self, invocation: &mut Invocation, next: Next<'_>) -> Outcome {
        let outcome = next.run(invocation).await;
        let cause = match &outcome {
            Outcome::Handled { reply: None } => String::new(),
            Outcome::Failed(error) if error.disposition() == Disposition::DeadLetter => {
                error.chain()
            }
            _ => return outcome,
        };

        let mut report = Message::from_text(cause);
        report
            .headers_mut()
            .correlation_id
            .clone_from(&invocation.message().headers().correlation_id);

        let template = invocation.bean::<JmsTemplate>();
        // Dead-lettering rolls back the listener's transaction, so the report must not be part of
        // it.
        let sent = async { anyhow::Ok(template?.detached().to("outcomes").send(&report).await?) };
        sent.await
            .map_or_else(|error| Outcome::Failed(error.into()), |_| outcome)
    }
}

/// Publishes the input, and adds the outcome of each order to `summary`.
pub(crate) async fn run(
    app: &Application,
    input: &Input,
    stall_timeout: Duration,
    summary: &mut Summary,
) -> Result<(), RunError> {
    // The prefix of the correlation IDs distinguishes this run from the leftovers of earlier runs.
    let prefix = format!("{}/", ConnectionId::unique());
    let template = app.template()?;
    summary.orders = input.orders();
    tokio::try_join!(
        publish(&template, input, &prefix),
        collect(app, &prefix, stall_timeout, summary)
    )?;
    Ok(())
}

async fn publish(template: &JmsTemplate, input: &Input, prefix: &str) -> Result<(), RunError> {
    let mut unconfirmed = Vec::new();
    for number in 1..=input.orders() {
        let send = template
            .to("orders")
            .correlation_id(format!("{prefix}{number}"));
        unconfirmed.push(
            send.convert_and_send_async(&input.order(number - 1))
                .await?,
        );

        if number.is_multiple_of(BATCH_SIZE) || number == input.orders() {
            for confirmation in unconfirmed.drain(..) {
                confirmation.await?;
            }
        }
    }

    Ok(())
}

async fn collect(
    app: &Application,
    prefix: &str,
    stall_timeout: Duration,
    summary: &mut Summary,
) -> Result<(), RunError> {
    let (template, queue) = (app.template()?, app.destinations().queue("outcomes")?);
    let subscribe = async {
        let connection = template.connection_factory().create_connection().await?;
        connection.start()?;
        connection
            .create_session(AcknowledgeMode::Auto)
            .await?
            .create_consumer(&queue)
            .await
    };
    let stalled = || RunError::NoOutcomes { stall_timeout };
    let consumer = timeout(stall_timeout, subscribe)
        .await
        .map_err(|_| stalled())??;

    let (started_at, mut completed) = (Instant::now(), HashSet::new());
    while !summary.is_balanced() {
        let report = consumer
            .receive_timeout(stall_timeout)
            .await?
            .ok_or_else(stalled)?;
        let Some(order) = report
            .headers()
            .correlation_id
            .clone()
            .filter(|id| id.starts_with(prefix))
        else {
            continue;
        };

        match (completed.insert(order), report.as_text().ok().flatten()) {
            (false, _) => summary.redeliveries += 1,
            (true, None | Some("")) => summary.emails += 1,
            (true, Some(cause)) => summary.dead_letters.add(cause),
        }
        summary.seconds = started_at.elapsed().as_secs_f64();
        summary.orders_per_s = completed.len() as f64 / summary.seconds;
    }

    Ok(())
}
