//! A browser sees the messages of a queue without consuming them.

use anyhow::Result;
use corriere::core::{Destination, Session};

use super::{receive, send};

pub(super) async fn run(session: &Session) -> Result<String> {
    let queue = Destination::queue("features.browser")?;
    send(session, &queue, &["one", "two"]).await?;

    let (mut browser, mut count) = (session.create_browser(&queue).await?, 0);
    while browser.next().await?.is_some() {
        count += 1;
    }

    let received = receive(&session.create_consumer(&queue).await?, count).await?;
    Ok(format!(
        "browsed {count} messages, then received {received:?}"
    ))
}
