//! Benchmarks a ruststream publisher and `#[subscriber]` on ruststream's in-memory broker, with
//! JSON payloads.

#[path = "../../../../src/driver/mod.rs"]
#[allow(dead_code, unused_imports, reason = "this driver sends only JSON")]
mod driver;

use std::convert::Infallible;

use clap::Parser;
use ruststream::memory::MemoryPublisher;
use ruststream::memory::prelude::*;
use serde::{Deserialize, Serialize};

use driver::{Meter, Producer, Shape, Stamp};

#[derive(Debug, Serialize, Deserialize, Outgoing)]
#[serde(transparent)]
struct Order(driver::Order);

#[subscriber("orders")]
async fn on_order(order: &Order, context: &mut Context<'_, (), &'static Meter>) -> HandlerOutcome {
    context.state().record_order(&order.0);
    HandlerOutcome::ack()
}

struct OrderProducer {
    publisher: MemoryPublisher,
    order: Order,
}

impl Producer for OrderProducer {
    async fn send(&mut self, stamp: Stamp) -> anyhow::Result<()> {
        self.order.0.set_stamp(stamp);
        self.publisher
            .message(&self.order)
            .to("orders")
            .publish()
            .await?;
        Ok(())
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let shape = Shape::parse();
    anyhow::ensure!(
        !shape.persistent && shape.batch == 1 && shape.url.is_none(),
        "this driver supports only non-persistent messages on the in-memory broker"
    );
    let (broker, meter) = (
        MemoryBroker::new(),
        Meter::leak(shape.payload, shape.window, 1),
    );
    let app = RustStream::new(AppInfo::new("bench", "0.0.0"))
        .on_startup(async move |()| Ok::<_, Infallible>(meter))
        .with_broker(broker.clone(), |scope| {
            scope.include(on_order);
        });
    let _running = app.start().await?;
    let producer = |_| OrderProducer {
        publisher: broker.publisher(),
        order: Order(driver::Order::sample()),
    };
    println!(
        "{}",
        driver::run(&shape, meter, (0..shape.producers).map(producer).collect()).await?
    );
    Ok(())
}
