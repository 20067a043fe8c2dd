//! `*` matches one segment of a topic name, and `>` matches all remaining segments.

use anyhow::Result;
use corriere::core::{Destination, Session};

use super::{receive, send};

pub(super) async fn run(session: &Session) -> Result<String> {
    let one_level = session
        .create_consumer(&Destination::topic("features.prices.*")?)
        .await?;
    let all_levels = session
        .create_consumer(&Destination::topic("features.prices.>")?)
        .await?;

    for region in ["eu", "eu.de", "us"] {
        send(
            session,
            &Destination::topic(&format!("features.prices.{region}"))?,
            &[region],
        )
        .await?;
    }

    Ok(format!(
        "`*`: {:?}, `>`: {:?}",
        receive(&one_level, 2).await?,
        receive(&all_levels, 3).await?
    ))
}
