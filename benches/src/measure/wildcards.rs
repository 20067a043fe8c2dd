//! Measures how the number of wildcard subscriptions affects publishing.

use std::path::Path;

use anyhow::Result;
use corriere::core::{AcknowledgeMode, DeliveryMode, Destination, Message, SendOptions, Session};
use serde_json::Value;

use super::broker::BenchBroker;
use crate::driver::{self, Meter, Producer, Shape, Stamp};

const TOPICS: usize = 100;

struct Publisher {
    session: Session,
    topics: Vec<Destination>,
    options: SendOptions,
    padding: &'static str,
}

impl Producer for Publisher {
    async fn send(&mut self, stamp: Stamp) -> Result<()> {
        let topic = &self.topics[stamp.sequence as usize % TOPICS];
        self.session
            .send(
                topic,
                &Message::from_text(stamp.to_text(self.padding)),
                &self.options,
            )
            .await?;
        Ok(())
    }
}

/// Measures publishing when only one of `bindings` wildcard subscriptions matches. The non-matching
/// patterns share name segments with the published topics, so the broker cannot rule them out by
/// the first segment alone.
pub(super) async fn measure(shape: &Shape, directory: &Path, bindings: u32) -> Result<Value> {
    let broker = BenchBroker::start(directory).await?;
    let new_session = || broker.connection.create_session(AcknowledgeMode::Auto);
    let (session, mut idle) = (new_session().await?, Vec::new());
    for number in 1..bindings {
        let pattern = match number % 3 {
            0 => format!("prices.market{number}.>"),
            1 => format!("prices.*.other{number}"),
            _ => format!("*.eu.other{number}"),
        };
        idle.push(
            session
                .create_consumer(&Destination::topic(&pattern)?)
                .await?,
        );
    }

    let meter = Meter::leak(shape.payload, shape.window, 1);
    let consumer = new_session()
        .await?
        .create_consumer(&Destination::topic("prices.eu.*")?)
        .await?;
    let receiver = tokio::spawn(async move {
        while let Ok(Some(delivery)) = consumer.receive().await {
            meter.record_text(delivery.as_text().ok().flatten().unwrap_or_default());
        }
    });
    let topics = (0..TOPICS).map(|number| Destination::topic(&format!("prices.eu.item{number}")));
    let publisher = Publisher {
        session: new_session().await?,
        topics: topics.collect::<Result<_, _>>()?,
        options: SendOptions::default().with_delivery_mode(DeliveryMode::NonPersistent),
        padding: &meter.padding,
    };
    let result = driver::run(shape, meter, vec![publisher]).await;
    receiver.abort();
    broker.stop().await?;
    result
}
