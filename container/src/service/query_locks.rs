//! Runs the queries of operators one at a time, so that they never take the connections that the
//! service needs.

use std::sync::Arc;

use tokio::sync::Mutex;

use super::error::in_time;
use super::source::{Backend, Listing, Query, Source};

/// One lock for the queries to databases, and one for the queries to brokers. The locks are
/// separate, so that an unresponsive broker does not delay the database queries.
#[derive(Debug, Default)]
pub(super) struct QueryLocks {
    database: Arc<Mutex<()>>,
    broker: Arc<Mutex<()>>,
}

impl QueryLocks {
    /// Runs `query` when the earlier queries of `backend` have ended. The time limit includes that
    /// wait.
    ///
    /// A query that has begun keeps its lock even if its caller goes away, because the server
    /// continues to work on the query.
    pub(super) async fn run<T: Send + 'static, E: From<anyhow::Error> + Send + 'static>(
        &self,
        backend: Backend,
        query: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> Result<T, E> {
        let lock = match backend {
            Backend::Database => &self.database,
            Backend::Broker => &self.broker,
            Backend::Process => return in_time(query).await,
        };

        in_time(async {
            let guard = Arc::clone(lock).lock_owned().await;
            let task = tokio::spawn(async move {
                let _guard = guard;
                in_time(query).await
            });
            task.await.map_err(anyhow::Error::from)?
        })
        .await
    }

    /// Lists the messages of `source`, as by [`Self::run`].
    pub(super) async fn list(
        &self,
        source: &Arc<dyn Source>,
        query: Query,
    ) -> anyhow::Result<Listing> {
        let source = Arc::clone(source);
        self.run(source.backend(), async move { source.list(&query).await })
            .await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn abandoned_query_keeps_the_next_one_waiting() {
        let locks = QueryLocks::default();
        let slow = async {
            sleep(Duration::from_secs(10)).await;
            anyhow::Ok(())
        };
        let started_at = Instant::now();
        assert!(
            timeout(Duration::from_secs(1), locks.run(Backend::Database, slow))
                .await
                .is_err()
        );
        locks
            .run(Backend::Database, async { anyhow::Ok(()) })
            .await
            .unwrap();
        assert_eq!(started_at.elapsed().as_secs(), 10);
    }
}
