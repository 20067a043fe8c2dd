//! Matches replies to requests.
//!
//! The requests of `async-nats` cannot be sent now and awaited later, and they time out instead of
//! failing when the server denies them.

use std::collections::HashMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::response::Response;
use async_nats::{Message, StatusCode, Subject, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use crate::error::{Failure, may_not_publish, rejected};

/// The time after which a request counts as lost. NATS drops requests silently when a server fails.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// The unanswered requests, by the number that ends their reply subject.
#[derive(Clone, Default)]
pub(super) struct Replies(Arc<Mutex<HashMap<u64, Request>>>);

struct Request {
    subject: Subject,
    sender: oneshot::Sender<Result<Bytes, Failure>>,
}

impl Replies {
    pub(super) fn register(&self, number: u64, subject: Subject) -> Reply {
        let (sender, receiver) = oneshot::channel();
        self.0.lock().insert(number, Request { subject, sender });
        Reply {
            replies: self.clone(),
            number,
            receiver,
            sent_at: Instant::now(),
        }
    }

    pub(super) async fn dispatch(self, mut inbox: Subscriber) {
        while let Some(reply) = inbox.next().await {
            let Some(number) = request_number(&reply) else {
                continue;
            };
            let Some(request) = self.0.lock().remove(&number) else {
                continue;
            };
            _ = request.sender.send(match reply.status {
                Some(StatusCode::NO_RESPONDERS) => Err(Failure::NoResponders),
                _ => Ok(reply.payload),
            });
        }
    }

    /// Fails the requests to `subject`, and returns whether there were any. The user lacks the
    /// `permission`.
    pub(super) fn deny(&self, subject: &str, permission: &str) -> bool {
        let mut has_found = false;
        for (_, request) in self
            .0
            .lock()
            .extract_if(|_, request| request.subject.as_str() == subject)
        {
            _ = request.sender.send(Err(may_not_publish(permission).into()));
            has_found = true;
        }
        has_found
    }

    /// Fails all requests, because the user may not subscribe to `subject`.
    pub(super) fn deny_subscription(&self, subject: &str) {
        for (_, request) in self.0.lock().drain() {
            _ = request
                .sender
                .send(Err(Failure::CannotSubscribe(subject.to_owned())));
        }
    }
}

/// Returns the number that ends the subject of a reply.
pub(crate) fn request_number(reply: &Message) -> Option<u64> {
    reply.subject.rsplit_once('.')?.1.parse().ok()
}

/// The reply to a request that has been sent.
pub(crate) struct Reply {
    replies: Replies,
    number: u64,
    receiver: oneshot::Receiver<Result<Bytes, Failure>>,
    pub(crate) sent_at: Instant,
}

impl Reply {
    pub(crate) async fn wait(self) -> Result<Bytes, Failure> {
        self.wait_longer(ready(())).await
    }

    /// Waits for [`REPLY_TIMEOUT`], and then for as long as `extension` takes.
    pub(super) async fn wait_longer(
        mut self,
        extension: impl Future<Output = ()>,
    ) -> Result<Bytes, Failure> {
        let timeout = async {
            sleep_until(self.sent_at + REPLY_TIMEOUT).await;
            extension.await;
        };
        tokio::select! {
            biased;
            result = &mut self.receiver => result.unwrap_or(Err(Failure::TimedOut)),
            () = timeout => Err(Failure::TimedOut),
        }
    }

    /// Waits for a response of JetStream, for [`REPLY_TIMEOUT`] and then for as long as `extension`
    /// takes.
    pub(crate) async fn parse<T: DeserializeOwned>(
        self,
        extension: impl Future<Output = ()>,
    ) -> Result<T, Failure> {
        match serde_json::from_slice::<Response<T>>(&self.wait_longer(extension).await?) {
            Ok(Response::Ok(value)) => Ok(value),
            Ok(Response::Err { error }) => Err(Failure::JetStream(error)),
            Err(error) => {
                let reason = format!(
                    "the reply is not JetStream's, so a core NATS service has answered ({error})"
                );
                Err(rejected(reason).into())
            }
        }
    }

    /// Returns the failure, if the request has already failed.
    pub(crate) fn failure(mut self) -> Option<Failure> {
        self.receiver.try_recv().ok()?.err()
    }
}

impl Drop for Reply {
    fn drop(&mut self) {
        self.replies.0.lock().remove(&self.number);
    }
}
