//! Waits for a database that starts later than the application.

use std::io::ErrorKind;
use std::time::Duration;

use corriere_database::{DataSource, Dialect, SqlError};
use sqlx::Connection;

use crate::outbox::failover::is_shutdown;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const ATTEMPTS_PER_WARNING: u64 = 10;

/// Returns when the server answers. If it refuses the login, the first real use reports that.
pub(super) async fn wait_for_database(source: &DataSource) {
    if source.dialect() == Dialect::Sqlite {
        return;
    }
    for attempt in 0_u64.. {
        let error = match source.connect().await {
            Ok(connection) => return drop(connection.close().await),
            Err(error) if is_outage(&error) => error,
            Err(_) => return,
        };
        if attempt.is_multiple_of(ATTEMPTS_PER_WARNING) {
            tracing::warn!(%error, "startup is waiting for the database; start it, or correct the data source's `url`");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn is_outage(error: &SqlError) -> bool {
    match error {
        // These kinds mean a certificate that is missing, unreadable or rejected.
        SqlError::Database { source: sqlx::Error::Io(error), .. } => !matches!(
            error.kind(),
            ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::InvalidData
        ),
        // A proxy that closes the connection makes the driver misread the answer to its request for TLS.
        SqlError::Database { source: sqlx::Error::Protocol(text), .. } => text.contains("SSLRequest: 0x00"),
        SqlError::Database { source, .. } => is_shutdown(source),
        _ => false,
    }
}
