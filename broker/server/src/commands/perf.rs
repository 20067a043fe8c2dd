//! `corriere perf`: a load generator for Corriere and ActiveMQ brokers.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, anyhow};
use corriere::application::termination_signal;
use corriere::core::{ConnectionFactory, DeliveryMode, Destination};
use corriere::listener::ListenerDef;
use corriere::prelude::*;
use corriere_core::internal::ConnectionInternals;
use serde_json::json;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;

use crate::api::Login;
use crate::terminal::{Terminal, progress};

/// The maximum number of messages that have been sent but not yet received.
const WINDOW: usize = 1_000;
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);
const DELETE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// URL of the broker's OpenWire port.
    #[arg(long, default_value = "tcp://127.0.0.1:61616")]
    url: String,
    /// Prefix of the queue name. Each run uses a new queue and deletes it afterwards.
    #[arg(long, default_value = "perf")]
    queue_prefix: String,
    /// Number of messages to send.
    #[arg(long, short = 'n', default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..))]
    count: u32,
    /// Size of each message in bytes.
    #[arg(long, default_value_t = 1024)]
    size: u32,
    /// Number of concurrent producers.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..))]
    producers: u16,
    /// Send non-persistent messages.
    #[arg(long)]
    non_persistent: bool,
    #[command(flatten)]
    login: Login,
}

impl Options {
    #[tokio::main]
    pub(crate) async fn run(self, terminal: Terminal) -> Result<()> {
        let queue = format!(
            "{}.{}",
            self.queue_prefix,
            SystemTime::UNIX_EPOCH.elapsed()?.as_micros()
        );
        let (arrivals, received) = mpsc::unbounded_channel();
        let listener = ListenerDef::new("perf", move |message: Message| {
            _ = arrivals.send(message);
            async {}
        });
        let mut builder = Application::without_config()
            .url(&self.url)
            .add_listener(listener.queue(&queue));
        if let Some((user, password)) = self.login.credentials()? {
            builder = builder
                .set("connection_factories.default.user", user)
                .set("connection_factories.default.password", password);
        } else if let Some(token) = Login::token() {
            builder = builder.set("connection_factories.default.password", token);
        }
        let app = builder.start().await?;
        let template = app.template()?;
        let signal = termination_signal()?;
        let measured = tokio::select! {
            measured = self.measure(&template, &queue, received) => measured,
            name = signal => Err(anyhow!("interrupted by {name}")),
        };
        app.stop().await;
        if let Err(error) = delete_queue(template.connection_factory(), &queue).await {
            _ = writeln!(
                io::stderr(),
                "warning: cannot delete queue {queue}: {error}"
            );
        }

        let (mut latencies, elapsed) = measured?;
        latencies.sort_unstable();
        let [p50, p99] = [50, 99].map(|percent| latencies[latencies.len() * percent / 100]);
        let (count, rate) = (self.count, f64::from(self.count) / elapsed.as_secs_f64());
        terminal.print(
            &json!({ "messages": count, "msgs_per_s": rate.round(), "p50_us": p50, "p99_us": p99 }),
            format!("Received {count} messages in {elapsed:.2?}: {rate:.0} messages/s, latency p50 {p50} µs, p99 {p99} µs."),
        )
    }

    /// Runs the benchmark. Returns the latency of each message in microseconds, and the duration of
    /// the whole run.
    async fn measure(
        &self,
        template: &JmsTemplate,
        queue: &str,
        mut received: mpsc::UnboundedReceiver<Message>,
    ) -> Result<(Vec<i64>, Duration)> {
        let mode = if self.non_persistent {
            DeliveryMode::NonPersistent
        } else {
            DeliveryMode::Persistent
        };
        let message = Message::from_bytes(vec![0; self.size as usize]);
        let (window, start) = (Arc::new(Semaphore::new(WINDOW)), Instant::now());
        let now = move || start.elapsed().as_micros() as i64;
        let mut producers = JoinSet::new();
        for number in 0..self.producers {
            let share = (u32::from(number)..self.count).step_by(self.producers.into());
            let (template, queue, message, window) = (
                template.clone(),
                queue.to_owned(),
                message.clone(),
                Arc::clone(&window),
            );
            producers.spawn(async move {
                for _ in share {
                    window.acquire().await?.forget();
                    template
                        .to(queue.as_str())
                        .delivery_mode(mode)
                        .property("sentAt", now())
                        .send(&message)
                        .await?;
                }
                anyhow::Ok(())
            });
        }

        let (bar, mut latencies) = (progress("Measuring", Some(self.count.into())), Vec::new());
        while latencies.len() < self.count as usize {
            tokio::select! {
                Some(result) = producers.join_next() => result??,
                message = tokio::time::timeout(RECEIVE_TIMEOUT, received.recv()) => {
                    let message = message.ok().flatten().context("no message arrived for 60 s")?;
                    let sent_at: i64 = message.property("sentAt")?.context("received another producer's message")?;
                    latencies.push(now() - sent_at);
                    window.add_permits(1);
                    bar.inc(1);
                }
            }
        }
        Ok((latencies, start.elapsed()))
    }
}

async fn delete_queue(factory: &ConnectionFactory, name: &str) -> Result<()> {
    let queue = Destination::queue(name)?;
    let deletion = async {
        let connection = factory.create_connection().await?;
        let deleted = connection.delete_destination(&queue).await;
        connection.close().await?;
        deleted
    };
    Ok(tokio::time::timeout(DELETE_TIMEOUT, deletion).await??)
}
