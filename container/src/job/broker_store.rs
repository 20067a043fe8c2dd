//! Keeps a job's progress in the embedded broker.
//!
//! Only this process runs the job, so only `Progress::claimed` has to be stored. The value is kept
//! as the only message in the queue `corriere.progress.QUEUE`.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use async_trait::async_trait;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::schedule::PROGRESS_QUEUE_PREFIX;
use corriere_core::{
    AcknowledgeMode, ConnectionFactory, Destination, SendOptions, Session, Timestamp,
};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::occurrence::{message_for, time_of};
use super::store::{JobStore, Progress, RunResult};
use crate::lease::Lease;

#[derive(Debug)]
pub(crate) struct BrokerStore {
    factory: ConnectionFactory,
    queue: Destination,
    /// The stored value of `claimed`, or `None` if it must be read, for example after a failed
    /// commit.
    stored: tokio::sync::Mutex<Option<Timestamp>>,
    progress: Mutex<Progress>,
    /// A semaphore with one permit, which the current run of the job holds.
    runs: Arc<Semaphore>,
}

/// The lease of a job that only this process runs. Such a lease cannot be lost.
#[derive(Debug)]
struct LocalLease(Mutex<Option<OwnedSemaphorePermit>>);

#[async_trait]
impl Lease for LocalLease {
    fn id(&self) -> &'static str {
        "local"
    }

    fn is_in_doubt(&self) -> bool {
        false
    }

    fn is_lost(&self) -> bool {
        false
    }

    async fn lost(&self) {
        pending::<()>().await;
    }

    async fn expiring(&self) {
        pending::<()>().await;
    }

    async fn release(&self) {
        self.0.lock().take();
    }
}

impl BrokerStore {
    pub(crate) fn new(factory: ConnectionFactory, queue: Destination) -> Self {
        Self {
            factory: factory.without_client_id(),
            queue,
            stored: tokio::sync::Mutex::default(),
            progress: Mutex::default(),
            runs: Arc::new(Semaphore::new(1)),
        }
    }

    async fn open(&self) -> Result<(Session, Destination)> {
        let state_queue =
            Destination::queue(&format!("{PROGRESS_QUEUE_PREFIX}{}", self.queue.name()))?;
        let connection = self.factory.create_connection().await?;
        connection.start()?;
        Ok((
            connection
                .create_session(AcknowledgeMode::Transacted)
                .await?,
            state_queue,
        ))
    }

    async fn read(&self) -> Result<Option<Timestamp>> {
        let (session, state_queue) = self.open().await?;
        let message = session.create_browser(&state_queue).await?.next().await?;
        session.connection().close().await?;
        Ok(message.as_ref().and_then(time_of))
    }

    /// Replaces the stored time with `claimed`. If `also_to` is given, also sends the time to that
    /// queue in the same transaction.
    async fn write(&self, claimed: Timestamp, also_to: Option<&Destination>) -> Result<()> {
        let (session, state_queue) = self.open().await?;

        // The sends must fail rather than wait if the broker is full. Waiting could deadlock,
        // because only a run of the job would free the space, and that run is waiting for this
        // call.
        let message = message_for(claimed);
        let options = SendOptions::default().with_timeout(Duration::ZERO);
        if let Some(queue) = also_to {
            session.send(queue, &message, &options).await?;
        }
        session.send(&state_queue, &message, &options).await?;

        // Receive the old message last. Otherwise a send that fails on a full broker would use up
        // one of the old message's delivery attempts.
        let consumer = session.create_consumer(&state_queue).await?;
        while consumer.receive_no_wait().await?.is_some() {}

        session.commit().await?;
        Ok(session.connection().close().await?)
    }

    async fn replace(
        &self,
        previous: Timestamp,
        claimed: Timestamp,
        also_to: Option<&Destination>,
    ) -> Result<()> {
        let mut stored = self.stored.lock().await;
        if *stored == Some(previous) {
            *stored = None;
            self.write(claimed, also_to).await?;
            *stored = Some(claimed);
        }
        Ok(())
    }
}

#[async_trait]
impl JobStore for BrokerStore {
    async fn load(&self, now: Timestamp) -> Result<Progress> {
        let mut stored = self.stored.lock().await;
        if stored.is_none() {
            *stored = self.read().await?;
        }
        if stored.is_none() {
            self.write(now, None).await?;
        }

        let mut progress = self.progress.lock();
        progress.claimed = *stored.get_or_insert(now);
        Ok(Progress {
            is_running: self.runs.available_permits() == 0,
            ..progress.clone()
        })
    }

    async fn claim(&self, previous: Timestamp, occurrence: Timestamp) -> Result<()> {
        self.replace(previous, occurrence, Some(&self.queue)).await
    }

    async fn reset(&self, previous: Timestamp, now: Timestamp) -> Result<()> {
        self.replace(previous, now, None).await?;
        *self.progress.lock() = Progress::default();
        Ok(())
    }

    async fn try_lease(&self) -> Result<Option<Arc<dyn Lease>>> {
        let Ok(permit) = Arc::clone(&self.runs).try_acquire_owned() else {
            return Ok(None);
        };
        Ok(Some(Arc::new(LocalLease(Mutex::new(Some(permit))))))
    }

    async fn finish(&self, completed: Timestamp, failed: Timestamp) -> Result<()> {
        let mut progress = self.progress.lock();
        if completed.max(failed) <= progress.claimed {
            progress.completed = progress.completed.max(completed);
            progress.failed = progress.failed.max(failed);
        }
        Ok(())
    }

    async fn record(&self, result: RunResult) -> Result<()> {
        self.progress.lock().last_result = Some(result);
        Ok(())
    }
}
