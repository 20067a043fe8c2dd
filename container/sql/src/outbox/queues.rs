//! The queues of the PostgreSQL provider, as a data source in the same database uses them.

use std::any::Any;

use corriere_core::provider::ProviderError;
use corriere_core::{ConnectionFactory, Delivery, Destination, Message};
pub(crate) use corriere_postgres::{Claimed, Refusal};
use corriere_postgres::{Connection, Placement, QueueError};
use sqlx::{AnyConnection, PgConnection};

use super::entry::Entry;
use crate::database::Driver;

#[derive(Debug)]
pub(crate) struct DatabaseQueues(corriere_postgres::Queues);

impl DatabaseQueues {
    /// Returns the queues of `factory`, if they are in the PostgreSQL database at `url`.
    pub(crate) fn in_database(factory: &ConnectionFactory, url: &str) -> Option<Self> {
        let queues = corriere_postgres::Queues::of(factory)?;
        if queues.is_in(&url.parse().ok()?) {
            Some(Self(queues))
        } else {
            None
        }
    }

    /// Returns the PostgreSQL queues of `factory`, whichever database they are in.
    pub(super) fn of(factory: &ConnectionFactory) -> Option<Self> {
        corriere_postgres::Queues::of(factory).map(Self)
    }

    /// Adds to `entry` what the queues need to know of `message`.
    pub(super) fn describe(message: &Message, entry: &mut Entry) -> Result<(), ProviderError> {
        let Some(to) = &message.headers().destination else {
            return Ok(());
        };
        let Placement {
            priority,
            group_key,
            replace_key,
            duplicate_id,
            delay_ms,
        } = Placement::of(to, message)?;
        entry.destination = to.to_string();
        entry.priority = Some(priority);
        entry.group_key = (group_key != 0).then_some(group_key);
        entry.replace_key = bytea(&replace_key);
        entry.duplicate_id = bytea(&duplicate_id);
        entry.delay_ms = (delay_ms != 0).then_some(delay_ms);
        Ok(())
    }

    pub(crate) fn schema(&self) -> &str {
        self.0.schema()
    }

    pub(super) async fn migrate(&self) -> Result<(), ProviderError> {
        self.0.migrate_when_available().await
    }

    pub(crate) async fn send<DB: Driver>(
        &self,
        connection: &mut DB::Connection,
        message: &Message,
    ) -> sqlx::Result<()> {
        let connection = postgres(connection)?;
        self.0
            .send(connection, message)
            .await
            .map_err(into_sql_error)
    }

    pub(super) fn announce_unobserved(&self, destination: &Destination) {
        self.0.announce_unobserved(destination);
    }

    pub(crate) fn claimed(&self, deliveries: &[Delivery]) -> Option<Claimed> {
        self.0.claimed(deliveries)
    }
}

/// Returns `bytes` in PostgreSQL's text format for `bytea`, or `None` if the slice is empty.
fn bytea(bytes: &[u8]) -> Option<String> {
    (!bytes.is_empty()).then(|| format!("\\x{}", hex::encode(bytes)))
}

fn postgres(connection: &mut dyn Any) -> sqlx::Result<Connection<'_>> {
    let connection = if connection.is::<PgConnection>() {
        connection
            .downcast_mut::<PgConnection>()
            .map(Connection::from)
    } else {
        connection
            .downcast_mut::<AnyConnection>()
            .map(Connection::from)
    };
    connection.ok_or_else(|| {
        sqlx::Error::InvalidArgument("the transaction is not in PostgreSQL".to_owned())
    })
}

fn into_sql_error(error: QueueError) -> sqlx::Error {
    match error {
        QueueError::Database(error) => error,
        QueueError::Rejected(_) => sqlx::Error::Encode(error.into()),
    }
}
