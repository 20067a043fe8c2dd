//! Waits for a database that starts later than the application, has no free connection yet, or is
//! still read-only.

use std::time::Duration;

use corriere_database::is_unavailable;
use sqlx::Executor;

use super::Database;
use super::failover::read_only_query;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const ATTEMPTS_PER_WARNING: u64 = 10;

impl Database {
    /// Waits until the pool has a connection that can write. If the server refuses the login, the
    /// wait ends, and the first real use of the database reports the refusal.
    pub(crate) async fn wait_until_available(&self) {
        for attempt in 0_u64.. {
            let Some(obstacle) = self.reason_to_wait().await else {
                return;
            };
            if attempt.is_multiple_of(ATTEMPTS_PER_WARNING) {
                tracing::warn!(
                    database = %self.source(),
                    obstacle,
                    "startup is waiting for the database; start it, free a connection, or correct the data source's `url`"
                );
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the reason why startup must wait for the database, or `None` if it need not wait.
    async fn reason_to_wait(&self) -> Option<String> {
        let query = read_only_query(self.dialect())?;
        let is_read_only = async {
            let mut connection = self.connection().await?;
            let is_read_only = connection.fetch_optional(query).await?.is_some();
            if !is_read_only {
                connection.release();
            }
            Ok(is_read_only)
        };

        match is_read_only.await {
            Ok(true) => Some("it accepts only read-only sessions".to_owned()),
            Err(error) if is_unavailable(&error) => Some(error.to_string()),
            Ok(false) | Err(_) => None,
        }
    }
}
