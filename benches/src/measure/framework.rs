//! Sends with `JmsTemplate` and receives with `#[jms_listener]`, at default settings.

use std::convert::Infallible;
use std::fmt::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use corriere::config::Document;
use corriere::core::Destination;
use corriere::listener::ListenerDef;
use corriere::prelude::*;
use serde_json::{Value, json};

use super::options::{Load, Pipeline};
use crate::driver::{self, Meter, Order, Producer, Stamp};

#[jms_listener(queue = "bench.0")]
async fn on_text(text: String, meter: Bean<&'static Meter>) {
    meter.record_text(&text);
}

#[jms_listener(queue = "bench.0")]
async fn on_order(order: Order, meter: Bean<&'static Meter>) {
    meter.record_order(&order);
}

/// Sends the order to its `JMSReplyTo` destination, or else forwards it.
#[jms_listener(queue = "bench.0", send_to = "bench.forwarded")]
async fn pass_on(order: Order) -> Order {
    order
}

#[jms_listener(queue = "bench.0", ack = "client")]
async fn acknowledge_order(
    order: Order,
    delivery: Delivery,
    meter: Bean<&'static Meter>,
) -> Result<()> {
    delivery.acknowledge().await?;
    meter.record_order(&order);
    Ok(())
}

#[jms_listener(queue = "bench.0")]
async fn on_slow_job(text: String, meter: Bean<&'static Meter>) {
    tokio::time::sleep(Duration::from_millis(1)).await;
    meter.record_text(&text);
}

#[jms_listener(queue = "bench.0", ack = "transacted", batch(size = 100))]
async fn on_batch(texts: Batch<String>, meter: Bean<&'static Meter>) {
    for text in texts {
        meter.record_text(&text);
    }
}

struct TemplateProducer {
    template: JmsTemplate,
    /// The destinations to send to, in round-robin order.
    destinations: &'static [Destination],
    load: Load,
    padding: &'static str,
    order: Order,
}

impl Producer for TemplateProducer {
    async fn send(&mut self, stamp: Stamp) -> Result<()> {
        let (padding, batch) = (self.padding, self.load.shape.batch);
        let turn =
            stamp.sequence as usize * self.load.shape.producers as usize + stamp.producer as usize;
        let destination = &self.destinations[turn % self.destinations.len()];
        if batch > 1 {
            let texts: Vec<_> = (stamp.sequence..stamp.sequence + batch)
                .map(|sequence| Stamp { sequence, ..stamp }.to_text(padding))
                .collect();
            self.template
                .to(destination.clone())
                .convert_and_send_batch(&texts)
                .await?;
            return Ok(());
        }

        let mut send = self.template.to(destination.clone());
        if let Some(selectors) = self.load.selectors {
            send = send.property("k", i64::from(stamp.sequence % selectors));
        }
        if self.load.shape.json {
            self.order.set_stamp(stamp);
            send.convert_and_send(&self.order).await?;
        } else {
            send.convert_and_send(&stamp.to_text(padding)).await?;
        }
        Ok(())
    }
}

/// A producer that waits for the reply to each message.
struct Caller {
    producer: TemplateProducer,
    meter: &'static Meter,
}

impl Producer for Caller {
    async fn send(&mut self, stamp: Stamp) -> Result<()> {
        let TemplateProducer {
            template,
            destinations,
            order,
            ..
        } = &mut self.producer;
        order.set_stamp(stamp);
        let reply: Order = template
            .to(destinations[0].clone())
            .convert_send_and_receive(&*order)
            .await?;
        self.meter.record_order(&reply);
        Ok(())
    }
}

/// Measures the throughput and latency of an application with the producers and listeners that
/// `load` describes.
pub(super) async fn measure(load: &Load, directory: &Path) -> Result<Value> {
    Box::pin(measure_beside(load, directory, async |_| {
        std::future::pending().await
    }))
    .await
}

/// Like [`measure`], while `bystander` uses the application.
pub(super) async fn measure_beside(
    load: &Load,
    directory: &Path,
    bystander: impl AsyncFnOnce(&Application) -> Result<Infallible>,
) -> Result<Value> {
    let meter = Meter::leak(
        load.shape.payload,
        load.shape.window,
        load.subscribers.unwrap_or(1),
    );
    let app = start(load, directory, meter, listeners(load)).await?;
    let producers = producers(&app, load, meter)?;
    let run = async {
        if load.pipeline == Some(Pipeline::RequestReply) {
            let callers = producers
                .into_iter()
                .map(|producer| Caller { producer, meter })
                .collect();
            driver::run(&load.shape, meter, callers).await
        } else {
            driver::run(&load.shape, meter, producers).await
        }
    };
    let result = tokio::select! {
        result = run => result,
        Err(error) = bystander(&app) => Err(error),
    };
    app.stop().await;
    result
}

/// Fills a queue with `messages` messages, restarts the application and drains the queue with one
/// listener.
pub(super) async fn drain(load: &Load, directory: &Path, messages: u32) -> Result<Value> {
    let meter = Meter::leak(load.shape.payload, load.shape.window, 1);
    let app = start(load, directory, meter, Vec::new()).await?;
    let mut producer = producers(&app, load, meter)?.remove(0);
    let begin = Instant::now();
    for sequence in (0..messages).step_by(load.shape.batch as usize) {
        producer
            .send(Stamp {
                sequence,
                ..Stamp::default()
            })
            .await?;
    }
    let fill_time = begin.elapsed();
    app.stop().await;

    let begin = Instant::now();
    let app = start(load, directory, meter, vec![on_text::DEF]).await?;
    let (_, end) = meter.wait_for(&[messages]).await?;
    app.stop().await;
    let rate = |time: Duration| (f64::from(messages) / time.as_secs_f64()).round();
    Ok(json!({ "fill_per_s": rate(fill_time), "msgs_per_s": rate(end - begin) }))
}

async fn start(
    load: &Load,
    directory: &Path,
    meter: &'static Meter,
    listeners: Vec<ListenerDef>,
) -> Result<Application> {
    let converter = if load.shape.json { "json" } else { "text" };
    let mode = delivery_mode(load);
    let url = load.shape.url.as_deref().unwrap_or("vm://local");
    let mut config = format!(
        "[listener_containers.default]\nconnection_factory = 'factory_0'\nmessage_converter = '{converter}'\n\
         concurrency = '{0}-{0}'\n",
        load.workers
    );
    if let Some(prefetch) = load.prefetch {
        writeln!(config, "prefetch = {prefetch}")?;
    }
    if load.history {
        writeln!(config, "history = '24h'")?;
    }

    let query = load
        .url_options
        .as_ref()
        .map_or_default(|options| format!("?{options}"));
    for number in 0..load.connections {
        writeln!(
            config,
            "[connection_factories.factory_{number}]\nurl = '{url}{query}'\n\
             [templates.template_{number}]\nconnection_factory = 'factory_{number}'\n\
             message_converter = '{converter}'\ndelivery_mode = '{mode}'\ntransacted = {}",
            load.shape.batch > 1
        )?;
    }

    if load.console {
        writeln!(
            config,
            "[management]\nlisten = '127.0.0.1:0'\nconsole = true"
        )?;
    }

    if load.shape.url.is_none() {
        writeln!(config, "[broker]\nname = 'local'")?;
        if load.shape.persistent {
            writeln!(config, "data_directory = '{}'", directory.display())?;
        } else if !load.postgres {
            writeln!(config, "persistent = false")?;
        }
        if load.postgres {
            let url = load
                .database
                .as_ref()
                .context("only the `load` workload supports --postgres")?;
            writeln!(
                config,
                "store.url = '{url}'\nstore.journaled = {}",
                load.journaled
            )?;
        }
    }

    let document = Document::from_text("config.toml", &config)?;
    Ok(Application::from_document(document)
        .bean(meter)
        .listeners(listeners)
        .start()
        .await?)
}

fn delivery_mode(load: &Load) -> &'static str {
    if load.shape.persistent {
        "persistent"
    } else {
        "non_persistent"
    }
}

fn pipeline_listeners(load: &Load, pipeline: Pipeline) -> Vec<ListenerDef> {
    let first = pass_on::DEF.set("reply.delivery_mode", delivery_mode(load));
    let last = on_order::DEF.queue("bench.forwarded");
    match pipeline {
        Pipeline::Forward => vec![first, last],
        Pipeline::TransactedForward => vec![first.set("ack", "transacted"), last],
        Pipeline::Transacted => vec![on_order::DEF.set("ack", "transacted")],
        Pipeline::ClientAck => vec![acknowledge_order::DEF],
        Pipeline::RequestReply => vec![first],
    }
}

/// Builds the listener definitions for `load`. Depending on the options, there is one listener per
/// topic subscriber, per selector or per queue.
fn listeners(load: &Load) -> Vec<ListenerDef> {
    if let Some(pipeline) = load.pipeline {
        return pipeline_listeners(load, pipeline);
    }
    let base = match load {
        _ if load.shape.json => on_order::DEF,
        Load {
            slow_handler: true, ..
        } => on_slow_job::DEF,
        _ if load.shape.batch > 1 => on_batch::DEF.set("batch.size", load.shape.batch.to_string()),
        _ => on_text::DEF,
    };
    let listener = |number| {
        let id = format!("listener_{number}");
        if load.subscribers.is_some() {
            base.clone().with_id(id).topic("bench.0")
        } else if load.selectors.is_some() {
            base.clone()
                .with_id(id)
                .set("selector", format!("k = {number}"))
        } else {
            base.clone().with_id(id).queue(format!("bench.{number}"))
        }
    };
    (0..load.subscribers.or(load.selectors).unwrap_or(load.queues))
        .map(listener)
        .collect()
}

fn producers(
    app: &Application,
    load: &Load,
    meter: &'static Meter,
) -> Result<Vec<TemplateProducer>> {
    let destination = |number| match load.subscribers {
        Some(_) => Destination::topic("bench.0"),
        None => Destination::queue(format!("bench.{number}").as_str()),
    };
    let destinations = &*(0..load.queues)
        .map(destination)
        .collect::<Result<Vec<_>, _>>()?
        .leak();
    let producer = |number| {
        Ok(TemplateProducer {
            template: app.bean(&format!("template_{}", number % load.connections))?,
            destinations,
            load: load.clone(),
            padding: &meter.padding,
            order: Order::sample(),
        })
    };
    (0..load.shape.producers).map(producer).collect()
}
