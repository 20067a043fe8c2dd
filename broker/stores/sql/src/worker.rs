//! The SQL store's background thread.
//!
//! The thread has its own tokio runtime, for two reasons. The broker blocks while it waits for the
//! store at startup and shutdown, which could stall a shared runtime. Also, a busy application must
//! not delay the renewal of the database lease.

use std::sync::Arc;
use std::time::Duration;

use corriere_broker_store::{Recovered, StoreError};
use corriere_core::panic::catch_panic_sync;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::error::{Result, SqlStoreError};
use super::journal::Journal;
use super::lease::Lease;
use super::options::SqlStoreOptions;
use super::pipeline::Pipeline;
use super::reader::Reader;
use super::recovery::recover;
use super::tables::SCHEMA;
use super::writer::Writer;

const READ_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Worker {
    pub(super) options: SqlStoreOptions,
    /// Receives the result of opening the store.
    pub(super) opened: Option<oneshot::Sender<OpenResult>>,
}

type OpenResult = Result<(Arc<Pipeline>, Recovered)>;

impl Worker {
    /// Opens the store and runs it until it closes or fails, or until `abort` is cancelled.
    pub(super) fn run(mut self, abort: &CancellationToken) {
        if let (Err(error), Some(opened)) = (self.try_run(abort), self.opened) {
            _ = opened.send(Err(error));
        }
    }

    fn try_run(&mut self, abort: &CancellationToken) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.map_err(|error| SqlStoreError::Stopped(error.to_string()))?;
        let pipeline = Arc::new(Pipeline::new(
            self.options
                .journal
                .as_ref()
                .map(Journal::open)
                .transpose()?,
        ));
        let serve = abort.run_until_cancelled(Box::pin(self.serve(&pipeline)));
        let result = catch_panic_sync(|| runtime.block_on(serve).unwrap_or(Ok(())));
        let result = result.unwrap_or_else(|panic| Err(SqlStoreError::Stopped(panic)));
        stop(&pipeline, &result);
        // Release the journal's directory lock now, although callbacks may keep the pipeline alive.
        _ = pipeline.journal.as_ref().map(Journal::close);
        runtime.shutdown_background();
        result
    }

    async fn serve(&mut self, pipeline: &Arc<Pipeline>) -> Result<()> {
        let Self { options, opened } = self;
        let (options, source) = (&*options, &options.source);
        SCHEMA.migrate(source).await?;
        let mut lease = Lease::acquire(options, pipeline.journal.as_ref()).await?;
        pipeline.state.lock().index.buffer.revision = lease.revision;
        let requests = async {
            let recovered = recover(Reader::new(pipeline, source, READ_TIMEOUT)).await?;
            if let Some(opened) = opened.take() {
                _ = opened.send(Ok((Arc::clone(pipeline), recovered)));
            }
            Reader::new(pipeline, source, READ_TIMEOUT).run().await?;
            pipeline.drain().await
        };
        let result = tokio::select! {
            biased;
            () = pipeline.stopped.cancelled() => Err(SqlStoreError::Stopped("the journal has failed".to_owned())),
            result = requests => result,
            result = Writer::new(pipeline, options, &mut lease).run() => result,
            result = pipeline.run_linger_timer() => result,
        };
        if result.is_err() {
            // The clients must not wait for the attempt to release the lease.
            stop(pipeline, &result);
        }
        if matches!(result, Err(SqlStoreError::LeaseLost(_))) {
            return result;
        }
        let released = lease.release(result.is_ok()).await;
        result.and(released)
    }
}

fn stop(pipeline: &Pipeline, result: &Result<()>) {
    pipeline.stop(&match result {
        Ok(()) => StoreError::Closed,
        Err(error) => StoreError::Failed {
            reason: error.to_string().into(),
        },
    });
}
