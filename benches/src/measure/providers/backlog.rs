//! Measures a consumer alone, by the time that it takes to drain a queue of JSON orders.

use std::sync::OnceLock;
use std::time::Instant;

use anyhow::{Context, Result};
use corriere::prelude::*;
use futures_util::future::try_join_all;

use crate::driver::{Meter, Order, Stamp};

/// The number of concurrent senders, and of keys.
const SENDERS: u32 = 1_000;

pub(super) struct Backlog {
    url: String,
    messages: u32,
    meter: &'static Meter,
    first_delivery: OnceLock<Instant>,
}

impl Backlog {
    /// Sends `messages` orders to `queue`. An order with a key also has a `traceparent` of its own.
    pub(super) async fn fill(
        url: &str,
        queue: &'static str,
        messages: u32,
        has_keys: bool,
    ) -> Result<&'static Self> {
        let meter = Meter::leak(0, 0, 1);
        let app = start(url, Vec::new()).await?;
        let template = app.template()?;
        let send_share = async |sender: u32| {
            let mut order = Order::sample();
            for sequence in (sender..messages).step_by(SENDERS as usize) {
                order.set_stamp(Stamp {
                    sequence,
                    ..Stamp::default()
                });
                let mut send = template.to(queue);
                if has_keys {
                    let trace = format!("00-{0:032x}-{0:016x}-01", sequence + 1);
                    send = send
                        .group(sender.to_string())
                        .property("traceparent", trace);
                }
                send.convert_and_send(&order).await?;
            }
            anyhow::Ok(())
        };
        try_join_all((0..SENDERS).map(&send_share)).await?;
        app.stop().await;
        Ok(Box::leak(Box::new(Self {
            url: url.to_owned(),
            messages,
            meter,
            first_delivery: OnceLock::new(),
        })))
    }

    pub(super) fn record(&self, order: &Order) {
        self.first_delivery.get_or_init(Instant::now);
        self.meter.record_order(order);
    }

    pub(super) fn record_json(&self, payload: &[u8]) -> Result<()> {
        self.record(&serde_json::from_slice(payload)?);
        Ok(())
    }

    /// Returns a listener that only records the orders.
    pub(super) fn listener(&'static self, queue: &'static str) -> ListenerDef {
        ListenerDef::new("backlog", async move |order: Order| self.record(&order)).queue(queue)
    }

    /// Runs `listener` until the queue is empty, and returns its rate.
    pub(super) async fn drain(&self, listener: ListenerDef) -> Result<f64> {
        let app = start(&self.url, vec![listener]).await?;
        let rate = self.rate().await;
        app.stop().await;
        rate
    }

    /// Waits for all orders, and returns their number per second from the first to the last.
    pub(super) async fn rate(&self) -> Result<f64> {
        let (_, end) = self.meter.wait_for(&[self.messages]).await?;
        let elapsed = end - *self.first_delivery.get().context("no message arrived")?;
        Ok((f64::from(self.messages) / elapsed.as_secs_f64()).round())
    }
}

async fn start(url: &str, listeners: Vec<ListenerDef>) -> Result<Application> {
    Ok(Application::without_config()
        .set("connection_factories.main.url", url)
        .listeners(listeners)
        .start()
        .await?)
}
