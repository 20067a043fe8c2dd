//! Tells the PostgreSQL function `send` which broker its messages go to, and which features that
//! broker lacks.

use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::{Capabilities, Capability, Provider};
use corriere_core::{ConnectionFactory, Destination};
use corriere_database::Dialect;

use crate::outbox::tables::Tables;

const ARGUMENTS: [(&str, Capability); 3] = [
    ("group_id", Capability::MessageGroups),
    ("duplicate_id", Capability::DuplicateIds),
    ("replace_key", Capability::ReplaceKeys),
];

#[derive(Debug)]
pub(crate) struct SendTarget {
    broker: String,
}

impl SendTarget {
    /// Records what is known of the broker without connecting. Returns `None` unless the database
    /// is PostgreSQL.
    pub(crate) async fn record(
        tables: &Tables,
        broker: &str,
        factory: &ConnectionFactory,
        queue_schema: Option<&str>,
    ) -> sqlx::Result<Option<Self>> {
        if tables.database.namespace().dialect() != Dialect::Postgres {
            return Ok(None);
        }

        let provider = factory.provider().ok();
        // An existing row for the same broker is kept. It may contain capabilities that were
        // learned from a connection, which are more accurate.
        let upsert = format!(
            "INSERT INTO {} AS known (id, broker, queue_schema, refused_arguments, refused_characters) \
             VALUES (1, ?, NULLIF(?, ''), string_to_array(?, ','), ?) ON CONFLICT (id) DO UPDATE \
             SET broker = excluded.broker, queue_schema = excluded.queue_schema, \
             refused_arguments = excluded.refused_arguments, refused_characters = excluded.refused_characters \
             WHERE (known.broker, known.queue_schema) IS DISTINCT FROM (excluded.broker, excluded.queue_schema)",
            tables.database.namespace().qualified("send_target")
        );
        let upsert = tables
            .database
            .statement(&upsert)
            .bind(broker)
            .bind(queue_schema.unwrap_or_default())
            .bind(
                factory
                    .profile()
                    .capabilities
                    .map_or_default(refused_arguments),
            )
            .bind(provider.as_deref().map_or_default(refused_characters));
        tables.database.execute(upsert).await?;

        if queue_schema.is_none() {
            warn_about_queued_messages(tables, broker).await?;
        }
        Ok(Some(Self {
            broker: broker.to_owned(),
        }))
    }

    /// Records the capabilities of a connection. Only a connection can distinguish Corriere's
    /// server from ActiveMQ.
    pub(crate) async fn update(
        &self,
        tables: &Tables,
        capabilities: Capabilities,
    ) -> sqlx::Result<()> {
        let table = tables.database.namespace().qualified("send_target");
        let update = format!(
            "UPDATE {table} SET refused_arguments = string_to_array(?, ',') WHERE broker = ?"
        );
        let update = tables
            .database
            .statement(&update)
            .bind(refused_arguments(capabilities));
        tables
            .database
            .execute(update.bind(&self.broker))
            .await
            .map(drop)
    }
}

/// Warns if the database's queues have messages although the application uses another broker. Such
/// messages stem from before a move to that broker, or from a `send` before the application's first
/// start.
async fn warn_about_queued_messages(tables: &Tables, broker: &str) -> sqlx::Result<()> {
    let view = tables.database.namespace().qualified("messages");
    let select = tables
        .database
        .statement(&format!("SELECT 1 FROM {view} LIMIT 1"));
    if tables.database.fetch_optional(select).await?.is_some() {
        tracing::warn!(
            view,
            broker,
            "the database's queues have messages, which do not move to this broker"
        );
    }
    Ok(())
}

fn refused_arguments(capabilities: Capabilities) -> String {
    let refused = ARGUMENTS
        .into_iter()
        .filter(|(_, capability)| !capabilities.has(*capability));
    Vec::from_iter(refused.map(|(argument, _)| argument)).join(",")
}

fn refused_characters(provider: &dyn Provider) -> String {
    let is_refused = |character: &char| {
        Destination::queue(&format!("a{character}a"))
            .is_ok_and(|queue| provider.check_destination(&queue, None).is_err())
    };
    (' '..='~').filter(is_refused).collect()
}
