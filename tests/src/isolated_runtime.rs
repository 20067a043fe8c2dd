//! A separate Tokio runtime, for clients that must not share a thread with their broker.

#![allow(
    clippy::unwrap_used,
    reason = "test helpers: a panic fails the calling test"
)]

use std::future::Future;

use tokio::runtime::{Builder, Runtime};

/// A runtime with one worker thread. Dropping it cancels its tasks without waiting for them.
#[derive(Debug)]
pub struct IsolatedRuntime(Option<Runtime>);

impl IsolatedRuntime {
    /// Starts the runtime.
    #[must_use]
    pub fn start() -> Self {
        Self(Some(
            Builder::new_multi_thread()
                .worker_threads(1)
                .enable_all()
                .build()
                .unwrap(),
        ))
    }

    /// Spawns `future` on this runtime and returns its output.
    pub async fn run<F>(&self, future: F) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        self.0.as_ref().unwrap().spawn(future).await.unwrap()
    }
}

impl Drop for IsolatedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
