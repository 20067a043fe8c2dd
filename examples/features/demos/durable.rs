//! A durable subscription collects messages while its consumer is closed.

use anyhow::Result;
use corriere::core::{Destination, Session};

use super::{receive, send};

pub(super) async fn run(session: &Session) -> Result<String> {
    let topic = Destination::topic("features.durable")?;
    session
        .create_durable_consumer(&topic, "audit")
        .await?
        .close()
        .await?;

    send(session, &topic, &["sent while offline"]).await?;

    let consumer = session.create_durable_consumer(&topic, "audit").await?;
    let received = receive(&consumer, 1).await?;

    consumer.close().await?;
    session.unsubscribe("audit").await?;
    Ok(format!("received {received:?}"))
}
