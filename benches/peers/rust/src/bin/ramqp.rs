//! Benchmarks the ramqp AMQP 1.0 client against ramqp-broker or Corriere.

#[path = "../../../../src/driver/mod.rs"]
#[allow(dead_code, unused_imports, reason = "this driver has no converter")]
mod driver;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Parser;
use ramqp::Connection;
use ramqp::types::messaging::{Body, DeliveryState, Header, Message};

use driver::{Encoder, Meter, Producer, Shape, Stamp};

struct Link {
    producer: ramqp::Producer,
    _session: ramqp::Session,
    durable: bool,
    encoder: Encoder,
}

impl Producer for Link {
    async fn send(&mut self, stamp: Stamp) -> Result<()> {
        let mut message = Message::data(Bytes::from(self.encoder.encode(stamp)?));
        message.header = Some(Header { durable: self.durable, priority: 4, ..Header::default() });
        if self.durable {
            let state = self.producer.send(message).await?;
            ensure!(matches!(state, DeliveryState::Accepted(_)), "the broker rejected a message: {state:?}");
        } else {
            self.producer.send_settled(message).await?;
        }
        Ok(())
    }
}

async fn consume(mut consumer: ramqp::Consumer, meter: &Meter) -> Result<()> {
    loop {
        let delivery = consumer.recv().await?;
        let Body::Data(parts) = delivery.message()?.body else { bail!("expected a data section") };
        meter.record_body(&parts[0]);
        consumer.accept(&delivery).await?;
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let shape = Shape::parse();
    ensure!(shape.batch == 1, "this driver does not support transactions");
    let url = shape.url.as_deref().context("--url is required")?;
    let address = if shape.persistent { "/durable/bench" } else { "/queues/bench" };
    let meter = Meter::leak(shape.payload, shape.window, 1);

    let (receiving, sending) = (Connection::open(url).await?, Connection::open(url).await?);
    let session = receiving.begin_session().await?;
    let consumer = tokio::spawn(consume(session.create_consumer(address).await?, meter));
    let mut links = Vec::new();
    for _ in 0..shape.producers {
        let session = sending.begin_session().await?;
        let producer = session.create_producer(address).await?;
        let encoder = Encoder::new(shape.json, &meter.padding);
        links.push(Link { producer, _session: session, durable: shape.persistent, encoder });
    }
    tokio::select! {
        result = driver::run(&shape, meter, links) => println!("{}", result?),
        result = consumer => result??,
    }
    Ok(())
}
