//! Corriere's own client, over `ssl://`.

use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use corriere_core::{
    AcknowledgeMode, Connection, ConnectionFactory, Consumer, Delivery, Destination, Message,
    SendOptions, Session,
};
use corriere_tests::client_helpers::queue;

use super::lanes::{Lane, Receiver, Route, Sender};
use super::ledger::Batch;
use super::server::{Endpoints, PASSWORD};

pub(super) fn factory(endpoints: &Endpoints, user: &str) -> ConnectionFactory {
    let url = format!(
        "ssl://127.0.0.1:{}?tls.ca={}",
        endpoints.openwire,
        endpoints.certificates.path("ca")
    );
    ConnectionFactory::from_url(&url)
        .unwrap()
        .with_credentials(user, PASSWORD)
}

async fn open(factory: &ConnectionFactory, lane: &Lane) -> Result<(Connection, Session)> {
    let connection = factory.create_connection().await?;
    connection.start()?;
    let mode = if lane.route == Route::Transacted {
        AcknowledgeMode::Transacted
    } else {
        AcknowledgeMode::Individual
    };
    let session = connection.create_session(mode).await?;
    Ok((connection, session))
}

/// Returns the lane's destination. If the lane has two, `end` selects `in` or `out`.
fn destination(lane: &Lane, end: &str) -> Destination {
    match lane.route {
        Route::Queue | Route::Transacted | Route::Scheduled => queue(lane.name),
        Route::Topic => Destination::topic(lane.name).unwrap(),
        Route::Selected => queue("selected"),
        Route::Java | Route::Saga => queue(&format!("{}-{end}", lane.name)),
    }
}

pub(super) struct OpenWireSender {
    _connection: Connection,
    session: Session,
    lane: &'static Lane,
}

impl OpenWireSender {
    pub(super) async fn connect(endpoints: &Endpoints, lane: &'static Lane) -> Result<Self> {
        let (connection, session) = open(&factory(endpoints, lane.name), lane).await?;
        Ok(Self {
            _connection: connection,
            session,
            lane,
        })
    }
}

#[async_trait]
impl Sender for OpenWireSender {
    async fn send(&mut self, batch: &Batch) -> Result<()> {
        let (to, mut options) = (destination(self.lane, "in"), SendOptions::default());
        if self.lane.route == Route::Scheduled {
            options.delivery_delay = Some(Duration::from_millis(100 + batch.number % 30 * 100));
        }
        for text in &batch.texts {
            let mut message =
                Message::from_text(format!(r#"{{"number":{},"text":"{text}"}}"#, batch.number));
            message.set_property("lane", self.lane.name)?;
            self.session.send(&to, &message, &options).await?;
        }
        if batch.rolls_back {
            self.session.rollback().await?;
        } else if self.session.is_transacted() {
            self.session.commit().await?;
        }
        Ok(())
    }
}

pub(super) struct OpenWireReceiver {
    _connection: Connection,
    session: Session,
    consumer: Consumer,
    messages_per_acknowledgement: u32,
    delivery: Option<Delivery>,
}

impl OpenWireReceiver {
    pub(super) async fn connect(endpoints: &Endpoints, lane: &Lane) -> Result<Self> {
        let mut factory = factory(endpoints, lane.name);
        if lane.route == Route::Topic {
            factory = factory.with_client_id(lane.name);
        }
        let (connection, session) = open(&factory, lane).await?;
        let (from, selector) = (destination(lane, "out"), format!("lane = '{}'", lane.name));
        let consumer = match lane.route {
            Route::Topic => session.create_durable_consumer(&from, lane.name).await?,
            Route::Selected => {
                session
                    .create_consumer_with_selector(&from, &selector)
                    .await?
            }
            _ => session.create_consumer(&from).await?,
        };
        let messages_per_acknowledgement = lane.messages_per_acknowledgement();
        Ok(Self {
            _connection: connection,
            session,
            consumer,
            messages_per_acknowledgement,
            delivery: None,
        })
    }
}

#[async_trait]
impl Receiver for OpenWireReceiver {
    async fn receive(&mut self) -> Result<String> {
        let mut text = String::new();
        for _ in 0..self.messages_per_acknowledgement {
            let delivery = self
                .consumer
                .receive()
                .await?
                .context("the consumer was closed")?;
            text.push_str(delivery.message().as_text()?.unwrap_or_default());
            self.delivery = Some(delivery);
        }
        Ok(text)
    }

    async fn acknowledge(&mut self) -> Result<()> {
        let delivery = self.delivery.take().context("nothing was received")?;
        if self.session.is_transacted() {
            self.session.commit().await?;
        } else {
            delivery.acknowledge_durably().await?;
        }
        Ok(())
    }
}
