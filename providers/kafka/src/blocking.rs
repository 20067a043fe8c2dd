//! Keeps librdkafka's blocking calls off the async runtime.
//!
//! They run on plain threads. A runtime waits for its blocking pool when it shuts down, so a call
//! to an unreachable cluster would delay the end of the process.

use std::ops::Deref;
use std::sync::mpsc;
use std::thread;

use rdkafka::error::{KafkaError, KafkaResult};
use tokio::sync::oneshot;

/// Starts `call` on a new thread. Dropping the receiver does not interrupt it.
pub(crate) fn start<T: Send + 'static>(
    call: impl FnOnce() -> T + Send + 'static,
) -> oneshot::Receiver<T> {
    let (sender, result) = oneshot::channel();
    let thread = thread::Builder::new().name("corriere-kafka".to_owned());
    // glibc can read freed memory if a thread ends while its handle is being dropped (bug 19951).
    let (attached, detachment) = mpsc::channel::<()>();
    let spawned = thread.spawn(move || {
        drop(sender.send(call()));
        _ = detachment.recv();
    });
    match spawned {
        Ok(handle) => drop(handle),
        Err(error) => tracing::error!(%error, "cannot start a thread for a request to Kafka"),
    }
    drop(attached);
    result
}

/// Runs `call` on a new thread, and waits for its result.
pub(crate) async fn run<T: Send + 'static>(
    call: impl FnOnce() -> KafkaResult<T> + Send + 'static,
) -> KafkaResult<T> {
    start(call).await.unwrap_or(Err(KafkaError::Canceled))
}

/// A client that is dropped on another thread, because its destructor waits for the network.
pub(crate) struct Detached<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> Detached<T> {
    pub(crate) fn new(client: T) -> Self {
        Self(Some(client))
    }

    /// Drops the client, and waits for its destructor. The client must not be used afterwards.
    pub(crate) async fn close(&mut self) {
        let client = self.0.take();
        let _ = start(move || drop(client)).await;
    }
}

impl<T: Send + 'static> Deref for Detached<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0
            .as_ref()
            .expect("the client is not used after it has been closed")
    }
}

impl<T: Send + 'static> Drop for Detached<T> {
    fn drop(&mut self) {
        if let Some(client) = self.0.take() {
            drop(start(move || drop(client)));
        }
    }
}
