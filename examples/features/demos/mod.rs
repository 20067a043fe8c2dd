//! One module per feature. Each module returns a description of the messages that it received.

mod browser;
mod composite;
mod durable;
mod exclusive;
mod selector;
mod temporary;
mod transaction;
mod wildcard;

use anyhow::{Context, Result, bail};
use corriere::core::{
    AcknowledgeMode, ConnectionFactory, Consumer, Destination, Message, SendOptions, Session,
};

pub(crate) const NAMES: [&str; 8] = [
    "browser",
    "composite",
    "durable",
    "exclusive",
    "selector",
    "temporary",
    "transaction",
    "wildcard",
];

pub(crate) async fn run(feature: &str, factory: ConnectionFactory) -> Result<String> {
    let connection = factory
        .with_client_id(&format!("features-{feature}"))
        .create_connection()
        .await?;
    connection.start()?;
    let session = connection.create_session(AcknowledgeMode::Auto).await?;

    let report = match feature {
        "browser" => browser::run(&session).await?,
        "composite" => composite::run(&session).await?,
        "durable" => durable::run(&session).await?,
        "exclusive" => exclusive::run(&session).await?,
        "selector" => selector::run(&session).await?,
        "temporary" => temporary::run(&session).await?,
        "transaction" => transaction::run(&session).await?,
        "wildcard" => wildcard::run(&session).await?,
        _ => bail!("unknown feature `{feature}`"),
    };

    connection.close().await?;
    Ok(report)
}

async fn send(session: &Session, destination: &Destination, texts: &[&str]) -> Result<()> {
    for text in texts {
        session
            .send(
                destination,
                &Message::from_text(*text),
                &SendOptions::default(),
            )
            .await?;
    }
    Ok(())
}

/// Waits for `count` messages and returns their texts.
async fn receive(consumer: &Consumer, count: usize) -> Result<Vec<String>> {
    let mut texts = Vec::new();
    for _ in 0..count {
        let delivery = consumer
            .receive()
            .await?
            .context("the consumer was closed")?;
        texts.extend(delivery.as_text()?.map(str::to_owned));
    }
    Ok(texts)
}
