//! Shows that transacted sends become visible on commit and are discarded on rollback.

use anyhow::Result;
use corriere::core::{AcknowledgeMode, Destination, Session};

use super::{receive, send};

pub(super) async fn run(session: &Session) -> Result<String> {
    let queue = Destination::queue("features.transaction")?;
    let consumer = session.create_consumer(&queue).await?;
    let transacted = session
        .connection()
        .create_session(AcknowledgeMode::Transacted)
        .await?;

    send(&transacted, &queue, &["rolled back"]).await?;
    transacted.rollback().await?;

    send(&transacted, &queue, &["committed"]).await?;
    send(session, &queue, &["outside"]).await?;
    let mut received = receive(&consumer, 1).await?;

    transacted.commit().await?;
    received.extend(receive(&consumer, 1).await?);

    Ok(format!("received {received:?}"))
}
