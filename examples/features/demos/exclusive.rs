//! Demonstrates exclusive consumers: a standby consumer receives nothing until the exclusive
//! consumer closes.

use anyhow::Result;
use corriere::core::{Destination, Session};

use super::{receive, send};

pub(super) async fn run(session: &Session) -> Result<String> {
    let queue = Destination::queue("features.exclusive?consumer.exclusive=true")?;
    let (active, standby) = (
        session.create_consumer(&queue).await?,
        session.create_consumer(&queue).await?,
    );

    send(session, &queue, &["one", "two", "three", "four"]).await?;
    let before = receive(&active, 2).await?;

    active.close().await?;
    Ok(format!(
        "active: {before:?}, standby: {:?}",
        receive(&standby, 2).await?
    ))
}
