//! Orders, with which one instance asks another instance to do something.
//!
//! The sender keeps renewing its [`Order`] in the store, and the recipient keeps renewing its
//! reply. The sender removes the order to ask the recipient to stop. If either instance dies, its
//! entry expires.

use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use corriere_core::ConnectionId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::controls::{EntryKind, ServiceStore};
use crate::service::model::Operation;
use crate::service::source::Query;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const LIFETIME: Duration = Duration::from_secs(30);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) id: String,
    /// The id of the instance that should carry out the order.
    pub(super) recipient: String,
    /// The [`Command`], as JSON. It is decoded separately, so that an instance with another release
    /// can refuse a command that it does not know.
    pub(super) command: Value,
}

/// A request that an instance can carry out.
///
/// `listener` is the listener's id in the receiving instance. That instance may run another
/// release, in which the listener has been renamed.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::service) enum Command {
    /// Cancels a running handler. The answer says whether the message was running, or why it cannot
    /// be cancelled.
    Cancel {
        listener: String,
        message_id: String,
    },
    /// Retries dead letters. The request, the progress and the answer are those of the
    /// [`RetryExecutor`](super::RetryExecutor).
    RetryDeadLetters { listener: String, request: Value },
    /// Lists the retries in the instance's memory. The answer is an `EncodedListing`.
    SelectRetries { listener: String, query: Query },
    /// Applies `operation` to retries in the instance's memory. The answer is the number that were
    /// changed.
    ChangeRetries {
        listener: String,
        operation: Operation,
        ids: Vec<String>,
    },
    /// Stops an action. The answer says whether the instance knows the action.
    StopAction { id: u64 },
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Reply {
    Progress(Value),
    Result(Value),
    /// The recipient does not understand the command.
    Refused,
}

impl Order {
    pub(super) fn new(recipient: String, command: &Command) -> Self {
        Self {
            id: ConnectionId::unique().to_string(),
            recipient,
            command: json!(command),
        }
    }

    /// Sends the order, and returns the recipient's result.
    ///
    /// The method waits for the result even after `stop` has been cancelled. It returns `None` if
    /// the recipient has left the service without taking the order.
    pub(super) async fn send(
        &self,
        store: &dyn ServiceStore,
        report: impl Fn(Value),
        stop: &CancellationToken,
    ) -> Result<Option<Value>> {
        let content = serde_json::to_string(self)?;
        let sent_at = Instant::now();

        let result = async {
            let mut is_taken = false;
            loop {
                if stop.is_cancelled() && is_taken {
                    store.remove(EntryKind::Order, &self.id).await?;
                } else {
                    store
                        .put(EntryKind::Order, &self.id, &content, Some(LIFETIME))
                        .await?;
                }

                sleep(POLL_INTERVAL).await;
                let Some(reply) = store.read(EntryKind::Reply, &self.id).await?.content else {
                    if !is_taken
                        && store
                            .read(EntryKind::Instance, &self.recipient)
                            .await?
                            .content
                            .is_none()
                    {
                        return Ok(None);
                    }
                    ensure!(
                        sent_at.elapsed() < LIFETIME,
                        "the instance that runs the listener does not answer"
                    );
                    continue;
                };

                is_taken = true;
                match serde_json::from_str(&reply)? {
                    Reply::Progress(progress) => report(progress),
                    Reply::Result(result) => return Ok(Some(result)),
                    Reply::Refused => bail!(
                        "the instance that runs the listener has another release of Corriere, and \
                         cannot carry out this request; try again after the deployment"
                    ),
                }
            }
        };

        let result: Result<Option<Value>> = result.await;
        // If the order cannot be removed, it expires.
        _ = store.remove(EntryKind::Order, &self.id).await;
        result
    }
}

/// Answers the order `id` with a refusal.
pub(super) async fn refuse(store: &dyn ServiceStore, id: &str) -> Result<()> {
    store
        .put(
            EntryKind::Reply,
            id,
            &serde_json::to_string(&Reply::Refused)?,
            Some(LIFETIME),
        )
        .await
}

/// Runs `work` for the order `id`, and publishes its progress and its result. Does nothing if the
/// order has already been answered.
pub(super) async fn answer(
    store: &dyn ServiceStore,
    id: &str,
    progress: watch::Receiver<Value>,
    work: impl Future<Output = Value>,
) -> Result<()> {
    if store.read(EntryKind::Reply, id).await?.version > 0 {
        return Ok(());
    }

    let mut work = pin!(work);
    loop {
        let reply = match tokio::time::timeout(POLL_INTERVAL, work.as_mut()).await {
            Ok(result) => Reply::Result(result),
            Err(_) => Reply::Progress(progress.borrow().clone()),
        };

        let written = store
            .put(
                EntryKind::Reply,
                id,
                &serde_json::to_string(&reply)?,
                Some(LIFETIME),
            )
            .await;
        // A failed write of the progress is ignored, because the next write replaces it.
        if matches!(reply, Reply::Result(_)) {
            return written;
        }
    }
}
