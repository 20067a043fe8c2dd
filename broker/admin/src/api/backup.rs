//! The endpoint that streams a consistent backup of the message store.
//!
//! The journal frees no space during a backup. A task of its own therefore feeds the response, and
//! gives up if the client is too slow. The server would not poll a body whose client has stopped
//! reading.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::BoxError;
use axum::body::{Body, Bytes};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use corriere_broker::internal::BrokerInternals;
use corriere_broker_store::BackupError;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::context::Caller;
use crate::error::{ApiError, ApiResult};

/// The rate at which a client is expected to download, in bytes per second.
const MIN_BYTES_PER_SECOND: f64 = 1_048_576.0;
/// How far a client may fall behind that rate.
const MAX_LAG: Duration = Duration::from_secs(60);
/// How long a request waits for the previous backup to end.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);

/// Downloads a consistent backup of the message store, for `corriere restore`.
///
/// Only one backup runs at a time. The response is cut short if the client falls a minute behind
/// 1 MiB/s. A broker that keeps its messages in memory or in a database responds with status 501.
#[utoipa::path(
    post, path = "/backup", tag = "backup",
    responses((status = 200, description = "The backup, as `application/octet-stream`.")),
)]
pub(super) async fn backup(caller: Caller) -> ApiResult<Response> {
    caller.require_admin()?;
    // Overlapping backups could keep the journal from ever freeing space.
    let Ok(turn) = timeout(
        TURN_TIMEOUT,
        Arc::clone(&caller.context.backup_turn).lock_owned(),
    )
    .await
    else {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            "another backup is in progress; retry when it has ended",
        ));
    };
    let broker = caller.broker().clone();
    let begun = spawn_blocking(move || (broker.backup(), turn)).await;
    let (begun, turn) =
        begun.map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error))?;
    let chunks = begun.map_err(|error| match error {
        BackupError::Unsupported(reason) => ApiError::new(StatusCode::NOT_IMPLEMENTED, reason),
        BackupError::Store(error) => ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error),
    })?;
    let bytes = chunks.remaining_bytes();
    caller.audit.add("bytes", bytes);

    let (sender, mut receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let check_access = || -> ApiResult<()> {
            caller.recheck()?;
            caller.require_admin()
        };
        let sent = transfer(chunks, sender, MAX_LAG, check_access).await;
        drop(turn);
        let (user, peer) = (&caller.principal, caller.peer);
        match sent {
            Ok(()) => tracing::info!(target: "corriere::audit", %user, %peer, bytes, "backup sent"),
            Err(error) => {
                tracing::warn!(target: "corriere::audit", %user, %peer, %error, "backup abandoned");
            }
        }
    });
    let body = futures_util::stream::poll_fn(move |context| {
        receiver
            .poll_recv(context)
            .map(|chunk| chunk.map(Ok::<Bytes, io::Error>))
    });
    // The length lets every client notice an abandoned backup.
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, bytes.to_string()),
    ];
    Ok((headers, Body::from_stream(body)).into_response())
}

/// Passes the chunks to `sender`, unless its receiver falls `max_lag` behind
/// [`MIN_BYTES_PER_SECOND`].
async fn transfer<I: Iterator<Item = io::Result<Bytes>> + Send + 'static>(
    mut chunks: I,
    sender: mpsc::Sender<Bytes>,
    max_lag: Duration,
    check_access: impl Fn() -> ApiResult<()>,
) -> Result<(), BoxError> {
    let mut patience = max_lag;
    loop {
        check_access()?;
        let (chunk, rest) = spawn_blocking(move || (chunks.next(), chunks)).await?;
        chunks = rest;
        let Some(chunk) = chunk.transpose()? else {
            return Ok(());
        };
        let (allowed, start) = (
            Duration::from_secs_f64(chunk.len() as f64 / MIN_BYTES_PER_SECOND),
            Instant::now(),
        );
        match timeout(patience, sender.send(chunk)).await {
            Ok(Ok(())) => {
                patience = max_lag.min((patience + allowed).saturating_sub(start.elapsed()));
            }
            Ok(Err(_)) => return Err("the client has disconnected".into()),
            Err(_) => return Err("the client downloads too slowly".into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn backup_is_abandoned_if_the_client_stalls_trickles_leaves_or_loses_access() {
        let run = async |sender: mpsc::Sender<Bytes>, access: ApiResult<()>| {
            let endless = std::iter::repeat_with(|| Ok::<_, io::Error>(Bytes::from_static(b"x")));
            let sent = transfer(endless, sender, Duration::from_millis(50), || {
                access.clone()
            })
            .await;
            sent.unwrap_err().to_string()
        };
        let (sender, _stalled) = mpsc::channel(1);
        assert!(run(sender.clone(), Ok(())).await.contains("too slowly"));
        assert_eq!(
            run(sender, Err(ApiError::forbidden("revoked"))).await,
            "revoked"
        );

        let (sender, mut trickling) = mpsc::channel(1);
        tokio::spawn(async move {
            while trickling.recv().await.is_some() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        assert!(run(sender, Ok(())).await.contains("too slowly"));

        let (sender, gone) = mpsc::channel(1);
        drop(gone);
        assert!(run(sender, Ok(())).await.contains("disconnected"));
    }
}
