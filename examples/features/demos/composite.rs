//! Demonstrates composite destinations: a single send reaches three queues and a topic.

use anyhow::Result;
use corriere::core::{Destination, Session};

use super::{receive, send};

pub(super) async fn run(session: &Session) -> Result<String> {
    let composite = Destination::queue("features.a,features.b,features.c,topic://features.d")?;
    let mut consumers = Vec::new();
    for member in composite.members() {
        consumers.push(session.create_consumer(&member).await?);
    }

    send(session, &composite, &["order"; 100]).await?;

    let mut counts = Vec::new();
    for consumer in &consumers {
        counts.push(receive(consumer, 100).await?.len());
    }

    Ok(format!("the members received {counts:?} messages"))
}
