//! Runs the pipeline on the embedded broker, whose statistics show the progress.

use std::cell::Cell;
use std::fmt::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use corriere::broker::{DestinationStats, LifetimeStats};
use corriere::prelude::*;
use indicatif::{ProgressBar, ProgressFinish, ProgressState, ProgressStyle};
use tokio::time::sleep;

use super::error::RunError;
use super::reader::{Input, Reader};
use super::summary::{DeadLetters, Summary};
use crate::mail::Mailer;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Publishes the remaining input and waits for both queues to drain.
///
/// Fails if an outbox write fails, the broker fails, or there is no progress for `stall_timeout`.
pub(crate) async fn run(
    app: &Application,
    input: Input,
    data: &Path,
    stall_timeout: Duration,
) -> Result<(), RunError> {
    let mailer: Bean<Mailer> = app.bean("mailer")?;
    let broker = app.broker()?;

    let work = async {
        let reader = Reader::open(app, input, data).await?;
        let expected = reader.orders();
        // The number of orders cannot tell, because an operator can send further orders.
        let is_published = Cell::new(false);
        tokio::try_join!(
            async { reader.publish().await.map(|()| is_published.set(true)) },
            wait_until_drained(app, expected, &is_published, stall_timeout)
        )
    };
    tokio::select! {
        completed = work => completed.map(|_| ()),
        error = mailer.failed() => Err(RunError::Outbox(error)),
        error = broker.failed() => Err(RunError::Broker(error)),
    }
}

/// Collects the statistics, which are final if no listener is busy.
pub(crate) async fn summary(app: &Application, elapsed: Duration) -> Result<Summary, RunError> {
    let mailer: Bean<Mailer> = app.bean("mailer")?;
    let PipelineStats { orders, emails } = PipelineStats::now(app)?;
    let seconds = elapsed.as_secs_f64();
    let dead_letters = dead_letters(app).await?;

    // A dead letter that an operator has repaired has left its queue too, but counts as an e-mail.
    let repaired = emails
        .totals
        .enqueued
        .saturating_sub(orders.totals.acknowledged);
    let ever_dead = orders.totals.dead_lettered + emails.totals.dead_lettered;

    Ok(Summary {
        orders: orders.totals.enqueued,
        emails: emails.totals.acknowledged,
        removed_letters: ever_dead.saturating_sub(dead_letters.count() + repaired),
        dead_letters,
        redeliveries: orders.counts.redelivered + emails.counts.redelivered,
        seconds,
        orders_per_s: orders.counts.enqueued as f64 / seconds,
        outbox: mailer.outbox_path(),
    })
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct PipelineStats {
    orders: QueueStats,
    emails: QueueStats,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct QueueStats {
    /// The queue's message counters, accumulated over all runs since the data directory was
    /// created.
    pub totals: LifetimeStats,
    /// The queue's message counters, accumulated since the broker last started.
    pub counts: DestinationStats,
}

impl PipelineStats {
    fn now(app: &Application) -> Result<Self, RunError> {
        // Read `orders` first: an order becomes an e-mail atomically, so it appears in at least one
        // snapshot.
        Ok(Self {
            orders: QueueStats::now(app, "orders")?,
            emails: QueueStats::now(app, "emails")?,
        })
    }
}

impl QueueStats {
    pub(crate) fn now(app: &Application, queue: &str) -> Result<Self, RunError> {
        let broker = app.broker()?;
        let queue = app.destinations().queue(queue)?;
        Ok(Self {
            totals: broker.totals(&queue).unwrap_or_default(),
            counts: broker.counts(&queue).unwrap_or_default(),
        })
    }
}

/// Shows a progress bar until the `expected` orders have been published and both queues are empty.
async fn wait_until_drained(
    app: &Application,
    expected: u64,
    is_published: &Cell<bool>,
    stall_timeout: Duration,
) -> Result<(), RunError> {
    let progress = ProgressBar::new(expected)
        .with_style(style())
        .with_finish(ProgressFinish::AndClear);
    let mut last = PipelineStats::default();
    let mut last_progress = Instant::now();

    loop {
        let now = PipelineStats::now(app)?;
        let PipelineStats { orders, emails } = now;
        let completed =
            emails.totals.acknowledged + orders.totals.dead_lettered + emails.totals.dead_lettered;
        progress.set_position(completed);

        let is_empty = orders.counts.pending == 0 && emails.counts.pending == 0;
        if is_published.get() && is_empty {
            return Ok(());
        }

        if now != last {
            (last, last_progress) = (now, Instant::now());
        } else if last_progress.elapsed() > stall_timeout {
            return Err(RunError::Stalled {
                stall_timeout,
                expected,
                published: orders.totals.enqueued,
                orders: orders.counts.pending,
                emails: emails.counts.pending,
            });
        }

        sleep(POLL_INTERVAL).await;
    }
}

/// Browses the dead-letter queues and counts the messages by cause.
async fn dead_letters(app: &Application) -> Result<DeadLetters, RunError> {
    let broker = app.broker()?;
    let mut dead_letters = DeadLetters::default();

    for queue in ["dead_orders", "dead_emails"] {
        let mut browser = broker.browse(&app.destinations().queue(queue)?);
        while let Some(message) = browser.next().await {
            let message = message.map_err(|error| RunError::DeadLetter(error.to_string()))?;
            let cause = message
                .property::<String>("dlqDeliveryFailureCause")
                .ok()
                .flatten();
            dead_letters.add(cause.as_deref().unwrap_or("no cause"));
        }
    }

    Ok(dead_letters)
}

fn style() -> ProgressStyle {
    let rate = |state: &ProgressState, out: &mut dyn Write| {
        let rate = state.pos() as f64 / state.elapsed().as_secs_f64();
        let _ = write!(out, "{rate:.0}/s");
    };
    ProgressStyle::with_template(
        "{bar:40.cyan/dim} {human_pos}/{human_len} orders  {rate}  {elapsed}",
    )
    .unwrap_or_else(|_| ProgressStyle::default_bar())
    .with_key("rate", rate)
}
