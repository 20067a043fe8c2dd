//! Selectors divide one queue between two consumers.

use anyhow::Result;
use corriere::core::{Destination, Message, SendOptions, Session};

use super::receive;

pub(super) async fn run(session: &Session) -> Result<String> {
    let queue = Destination::queue("features.selector")?;
    for recipient in ["you", "me"] {
        let mut message = Message::from_text(format!("for {recipient}"));
        message.set_property("recipient", recipient)?;
        session
            .send(&queue, &message, &SendOptions::default())
            .await?;
    }

    let me = session
        .create_consumer_with_selector(&queue, "recipient = 'me'")
        .await?;
    let you = session
        .create_consumer_with_selector(&queue, "recipient = 'you'")
        .await?;
    Ok(format!(
        "me: {:?}, you: {:?}",
        receive(&me, 1).await?,
        receive(&you, 1).await?
    ))
}
