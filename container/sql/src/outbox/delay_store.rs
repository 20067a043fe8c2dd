//! Stores the delayed messages that a session sends outside a database transaction.

use std::sync::Arc;

use async_trait::async_trait;
use corriere_core::Message;
use corriere_core::client::DelayStore;
use corriere_core::provider::ProviderError;
use corriere_database::{Dialect, column};

use super::relay::Relay;
use super::row::{self, NewRow};
use super::{delay, keys};
use crate::database::OwnTransaction;
use crate::database::begin::BEGIN_WRITE;
use crate::database::failover::in_time;

#[async_trait]
impl DelayStore for Relay {
    fn is_open(&self) -> bool {
        !self.is_closed()
    }

    async fn hold(&self, messages: Vec<Arc<Message>>) -> Result<(), ProviderError> {
        let Some(first) = messages.first() else {
            return Ok(());
        };
        let message_id = first.original_id().unwrap_or_default();
        let destination = keys::destination(first);
        let reason = |error: sqlx::Error| {
            format!(
                "the outbox in `{}` cannot hold the delayed message: {error}",
                self.database.source()
            )
        };

        let begun = if self.is_closed() {
            Err(sqlx::Error::PoolClosed)
        } else {
            self.database
                .failover()
                .repeating(|| self.database.begin(BEGIN_WRITE))
                .await
        };
        let transaction = match begun {
            Ok(transaction) => transaction,
            // On SQLite, the sender's own transaction may hold the write lock. Waiting would not
            // help, so this error is not reported as back pressure.
            Err(error @ sqlx::Error::Database(_)) if self.database.dialect() == Dialect::Sqlite => {
                return Err(ProviderError::Store {
                    reason: reason(error),
                });
            }
            // A database outage must be treated as back pressure. `ResourceExhausted` is the only
            // kind of error that still counts as back pressure when it surfaces at a commit.
            Err(error) => {
                return Err(ProviderError::ResourceExhausted {
                    message_id,
                    destination,
                    reason: reason(error),
                });
            }
        };

        self.route.sending.notify_one();
        let stored = in_time(self.insert_delayed(transaction, messages)).await;
        stored.map_err(|error| ProviderError::Store {
            reason: reason(error),
        })
    }

    async fn discard(&self, messages: &[Arc<Message>]) {
        for message in messages {
            let Some(id) = &message.headers().message_id else {
                continue;
            };
            let delete = self
                .database
                .statement("DELETE FROM corriere_outbox WHERE message_key = ?");
            if let Err(error) = self.database.execute(delete.bind(id.to_string())).await {
                tracing::warn!(database = %self.database.source(), %error, "cannot roll back delayed messages; they will be delivered");
                return;
            }
        }
    }
}

impl Relay {
    async fn insert_delayed(
        &self,
        mut transaction: OwnTransaction<'_>,
        messages: Vec<Arc<Message>>,
    ) -> sqlx::Result<()> {
        let insert = "INSERT INTO corriere_outbox (created_at, due_at, message_key, destination, message_group, headers, body) \
                      VALUES ({now}, ?, ?, ?, ?, ?, ?)";
        let now = self.tables.clock.now();

        for message in messages {
            let due = delay::due_time(&message, now).unwrap_or(now);
            let mut message = Arc::unwrap_or_clone(message);
            row::prepare(&mut message)?;
            let NewRow {
                key,
                destination,
                group,
                stored,
            } = NewRow::of(&message, None);
            let query = self.database.statement(insert).bind(column(due));
            let query = query.bind(key).bind(destination).bind(group);
            query
                .bind(stored.headers)
                .bind(&*stored.body)
                .execute(&mut *transaction)
                .await?;
        }

        transaction.commit().await
    }
}
