//! Lets one instance have another do something.
//!
//! The sender keeps renewing an [`Order`], and the recipient its reply. Removing the order asks the recipient to stop. If
//! either of them dies, its entry expires.

use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corriere_core::ConnectionId;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::controls::{Kind, ServiceStore};
use crate::service::model::Operation;
use crate::service::source::Query;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const LIFETIME: Duration = Duration::from_secs(30);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) id: String,
    /// The id of the instance that is to carry it out.
    pub(super) recipient: String,
    pub(super) command: Command,
}

/// What an instance can be asked to do. `listener` is the id in that instance, whose release may have renamed it.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(in crate::service) enum Command {
    /// The answer says whether the message was running, or why it cannot be cancelled.
    Cancel { listener: String, message_id: String },
    /// The request, the progress and the answer are those of the [`RetryExecutor`](super::RetryExecutor).
    RetryDeadLetters { listener: String, request: Value },
    /// The answer is an `EncodedListing` of the retries in the instance's memory.
    ListRetries { listener: String, query: Query },
    /// The answer is the number of those retries that were changed.
    ChangeRetries { listener: String, operation: Operation, ids: Vec<String> },
    /// The answer says whether the instance knows the action.
    StopAction { id: u64 },
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Reply {
    Progress(Value),
    Result(Value),
}

impl Order {
    pub(super) fn new(recipient: String, command: Command) -> Self {
        Self { id: ConnectionId::unique().to_string(), recipient, command }
    }

    /// Returns the recipient's result, also after `stop` has been cancelled. Returns `None` if the recipient has left the
    /// service without taking the order.
    pub(super) async fn send(
        &self,
        store: &dyn ServiceStore,
        report: impl Fn(Value),
        stop: &CancellationToken,
    ) -> Result<Option<Value>> {
        let (content, sent_at) = (serde_json::to_string(self)?, Instant::now());
        let result = async {
            let mut is_taken = false;
            loop {
                if stop.is_cancelled() && is_taken {
                    store.remove(Kind::Order, &self.id).await?;
                } else {
                    store.put(Kind::Order, &self.id, &content, Some(LIFETIME)).await?;
                }
                sleep(POLL_INTERVAL).await;
                let Some(reply) = store.read(Kind::Reply, &self.id).await?.content else {
                    if !is_taken && store.read(Kind::Instance, &self.recipient).await?.content.is_none() {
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
                }
            }
        };
        let result: Result<Option<Value>> = result.await;
        // Otherwise it expires.
        _ = store.remove(Kind::Order, &self.id).await;
        result
    }
}

/// Runs `work` for the order `id` unless that has been answered before, and publishes its progress and its result.
pub(super) async fn answer(
    store: &dyn ServiceStore,
    id: &str,
    progress: watch::Receiver<Value>,
    work: impl Future<Output = Value>,
) -> Result<()> {
    if store.read(Kind::Reply, id).await?.version > 0 {
        return Ok(());
    }
    let mut work = pin!(work);
    loop {
        let reply = match tokio::time::timeout(POLL_INTERVAL, work.as_mut()).await {
            Ok(result) => Reply::Result(result),
            Err(_) => Reply::Progress(progress.borrow().clone()),
        };
        let written = store.put(Kind::Reply, id, &serde_json::to_string(&reply)?, Some(LIFETIME)).await;
        // The next report replaces one that was lost.
        if matches!(reply, Reply::Result(_)) {
            return written;
        }
    }
}
