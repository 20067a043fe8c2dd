//! A requester receives its reply on a temporary queue.

use anyhow::{Context, Result};
use corriere::core::{Destination, Message, SendOptions, Session};

use super::{receive, send};

pub(super) async fn run(session: &Session) -> Result<String> {
    let (requests, replies) = (
        Destination::queue("features.requests")?,
        session.create_temporary_queue().await?,
    );

    let mut request = Message::from_text("ping");
    request.headers_mut().reply_to = Some(Destination::clone(&replies));
    session
        .send(&requests, &request, &SendOptions::default())
        .await?;

    let responder = session.create_consumer(&requests).await?;
    let request = responder
        .receive()
        .await?
        .context("the consumer was closed")?;
    send(
        session,
        request
            .headers()
            .reply_to
            .as_ref()
            .context("`JMSReplyTo` is not set")?,
        &["pong"],
    )
    .await?;

    Ok(format!(
        "reply: {:?}",
        receive(&session.create_consumer(&replies).await?, 1).await?
    ))
}
