//! Sends and acknowledges in the application's own transaction.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::provider::{ConnectOptions, Provider, ProviderError};
use corriere_core::{ConnectionFactory, Delivery, Destination, Message};
use parking_lot::Mutex;
use sqlx::postgres::PgConnectOptions;
use sqlx::{Any, AnyConnection, PgConnection, Postgres, Row};
use thiserror::Error;

use crate::census::{self, QueueCounts};
use crate::claim::Claim;
use crate::failure::{Failure, rejected};
use crate::instance::Instance;
use crate::record::{Outgoing, Placement, report};
use crate::settings::{SCHEMES, Settings};

const SEND: &str = "SELECT corriere.queue_send($1, $2, $3, $4, $5, $6, $7, $8, $9), pg_current_xact_id()::text::bigint, \
                    CASE WHEN $10 <> '' THEN pg_notify('corriere', $10)::text ELSE '' END";

/// At a higher isolation level, reading the queue would make unrelated transactions conflict.
const ACKNOWLEDGE: &str = "SELECT CASE WHEN current_setting('transaction_isolation') = 'read committed' \
                           THEN corriere.queue_acknowledge($1, $2) END";
/// The pause before startup asks a database again that is away, full or read-only.
const MIGRATION_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A connection of the application that has an open transaction.
#[derive(Debug)]
pub enum Connection<'a> {
    /// A connection of the PostgreSQL driver.
    Postgres(&'a mut PgConnection),
    /// A connection of the generic driver, to PostgreSQL.
    Any(&'a mut AnyConnection),
}

impl<'a> From<&'a mut PgConnection> for Connection<'a> {
    fn from(connection: &'a mut PgConnection) -> Self {
        Self::Postgres(connection)
    }
}

impl<'a> From<&'a mut AnyConnection> for Connection<'a> {
    fn from(connection: &'a mut AnyConnection) -> Self {
        Self::Any(connection)
    }
}

/// Runs a query for one row on either kind of connection. The generic driver binds only scalars, and no typed null.
macro_rules! fetch_one {
    ($connection:expr, $row:ty, $sql:expr, [$($argument:expr),*]) => {
        match $connection {
            Connection::Postgres(connection) => {
                sqlx::query_as::<Postgres, $row>($sql)$(.bind($argument))*.fetch_one(&mut **connection).await
            }
            Connection::Any(connection) => {
                sqlx::query_as::<Any, $row>($sql)$(.bind($argument))*.fetch_one(&mut **connection).await
            }
        }
    };
}

/// The reason why an operation in the application's transaction has failed.
#[derive(Debug, Error)]
pub enum QueueError {
    /// The message is invalid. No statement has run, so the transaction can continue.
    #[error(transparent)]
    Rejected(#[from] ProviderError),
    /// Another consumer may have the message by now, so the transaction must be rolled back.
    #[error("the lease on the message has ended")]
    LeaseLost,
    /// A statement has failed.
    #[error(transparent)]
    Database(#[from] sqlx::Error),
}

/// The queues of a connection factory, for use in the application's transactions. Cloning is cheap.
///
/// If a call fails with [`QueueError::Database`] or is cancelled, roll the transaction back.
#[derive(Clone)]
pub struct Queues(Arc<Shared>);

struct Shared {
    factory: ConnectionFactory,
    provider: Arc<dyn Provider>,
    settings: Arc<Settings>,
    login: ConnectOptions,
    /// Set at the first use, because there may be no runtime before.
    instance: Mutex<Option<Arc<Instance>>>,
}

impl Queues {
    /// Returns the queues of `factory`, or `None` if it has another provider or an invalid URL. Does not connect.
    #[must_use]
    pub fn of(factory: &ConnectionFactory) -> Option<Self> {
        let (scheme, address) = factory.provider_address();
        if !SCHEMES.contains(&scheme) {
            return None;
        }
        Some(Self(Arc::new(Shared {
            factory: factory.clone(),
            provider: factory.provider().ok()?,
            settings: Settings::of(&address).ok()?,
            login: factory.connect_options(),
            instance: Mutex::default(),
        })))
    }

    /// Returns whether `database` names the same server, database and user as the queues' URL.
    #[must_use]
    pub fn is_in(&self, database: &PgConnectOptions) -> bool {
        let own = &self.0.settings.options;
        let user = self.0.login.user.as_deref().unwrap_or(own.get_username());
        (own.get_host(), own.get_port(), own.get_socket())
            == (database.get_host(), database.get_port(), database.get_socket())
            && (own.get_database(), user) == (database.get_database(), database.get_username())
    }

    /// Makes the queues open their future connections with `options`, which must lead to the same database, for as long as
    /// this value exists. A password source of the factory still takes precedence. Must be called in a runtime.
    pub fn log_in_like(&self, options: &PgConnectOptions) {
        self.instance().database.replace_options(options.clone());
    }

    /// Returns the name of the schema that has the queues.
    #[must_use]
    pub fn schema(&self) -> &str {
        &self.0.settings.schema
    }

    /// Creates or upgrades the queues' tables, as connecting does. Cancel safe.
    ///
    /// # Errors
    /// Fails if the database is unreachable or read-only, the tables are newer than this program, or they are missing and
    /// the user may not create them.
    pub async fn migrate(&self) -> Result<(), ProviderError> {
        self.instance().migrate().await.map_err(|failure| self.error(failure))
    }

    /// Like [`Self::migrate`], but waits for a database that is away, has no free connection or is read-only.
    ///
    /// # Errors
    /// Fails for the other reasons of [`Self::migrate`].
    pub async fn migrate_when_available(&self) -> Result<(), ProviderError> {
        let mut has_warned = false;
        loop {
            match self.instance().migrate().await {
                Err(failure) if failure.is_unavailable() => {
                    if !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!(database = self.url(), %failure, "startup is waiting for the queues");
                    }
                    tokio::time::sleep(MIGRATION_RETRY_INTERVAL).await;
                }
                result => return result.map_err(|failure| self.error(failure)),
            }
        }
    }

    /// Inserts `message`, whose headers are set, with one statement. Its consumers wake soon after the commit.
    ///
    /// # Errors
    /// Fails if the provider does not accept the message, or the statement fails.
    pub async fn send(&self, mut connection: Connection<'_>, message: &Message) -> Result<(), QueueError> {
        let to = message
            .headers()
            .destination
            .as_ref()
            .ok_or_else(|| rejected("the message has no destination"))?;
        self.0.provider.check_send(message)?;
        let Outgoing { stored, placement, job_id, .. } = Outgoing::encode(to, message)?;
        let Placement { priority, group_key, replace_key, duplicate_id, delay_ms } = placement;
        let instance = self.instance();
        let notification = instance.notification_to_carry(to);
        let is_announced = notification.is_some();
        let (sql, notification) = (self.0.settings.sql(SEND), notification.unwrap_or_default());
        let (outcome, transaction, _) = fetch_one!(
            &mut connection,
            (String, i64, String),
            sql,
            [
                to.to_string(),
                stored.headers,
                &*stored.body,
                priority,
                group_key,
                replace_key,
                duplicate_id,
                delay_ms,
                job_id,
                notification
            ]
        )?;
        if !is_announced {
            instance.announce_after(to, transaction);
        }
        // A transaction does not fail because nobody waits for its reply any more.
        _ = report(to, &outcome);
        Ok(())
    }

    /// Marks a transaction as the one that handles `deliveries`, so that their next consumer ends it instead of waiting
    /// for its locks. Call it before the transaction takes any. It writes nothing.
    ///
    /// # Errors
    /// Returns [`QueueError::LeaseLost`], or fails if the statement fails.
    pub async fn enlist(
        &self,
        mut connection: Connection<'_>,
        deliveries: &[Delivery],
    ) -> Result<(), QueueError> {
        // One lock for each message of a batch could fill the server's lock table.
        let Some(first) = deliveries.first() else { return Ok(()) };
        let client =
            self.instance().client_of(first.session().connection().id()).ok_or(QueueError::LeaseLost)?;
        let claim = first.headers().message_id.as_ref().and_then(|id| client.claims.find(id));
        let (id, consumer) = claim.map_or((0, 0), |claim| (claim.id, claim.consumer));
        let sql = self.0.settings.sql("SELECT corriere.queue_enlist($1, nullif($2, 0), $3)");
        let (is_held,) = fetch_one!(&mut connection, (bool,), sql, [client.id, id, consumer])?;
        if !is_held {
            client.context.fail("its lease on a message has ended");
            return Err(QueueError::LeaseLost);
        }
        Ok(())
    }

    /// Deletes the messages of `deliveries`, provided that this process still has their lease. Call it just before the
    /// commit, because nobody can take the messages over while their rows are locked.
    ///
    /// The deliveries must still be acknowledged afterwards. That also deletes the rare message that this method cannot
    /// tell from another copy on the same connection, and all messages of a transaction that is not read committed.
    ///
    /// # Errors
    /// Returns [`QueueError::LeaseLost`], or fails if a statement fails.
    pub async fn settle(
        &self,
        mut connection: Connection<'_>,
        deliveries: &[Delivery],
    ) -> Result<Settled, QueueError> {
        let (instance, mut claims) = (self.instance(), Vec::new());
        for delivery in deliveries {
            let client =
                instance.client_of(delivery.session().connection().id()).ok_or(QueueError::LeaseLost)?;
            let claim = delivery.headers().message_id.as_ref().and_then(|id| client.claims.find(id));
            let Some(claim) = claim else { continue };
            let sql = self.0.settings.sql(ACKNOWLEDGE);
            let (is_deleted,) =
                fetch_one!(&mut connection, (Option<bool>,), sql, [claim.id, claim.consumer])?;
            let Some(is_deleted) = is_deleted else { break };
            if !is_deleted {
                // The connection must not go on with messages that it no longer has.
                client.context.fail("its lease on a message has ended");
                return Err(QueueError::LeaseLost);
            }
            claims.push(claim);
        }
        Ok(Settled(claims))
    }

    /// Returns the database's URL, without its login and options.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.0.settings.url
    }

    /// Returns the queues that are in use, and the `expected` ones. The counts can be `max_age` old, or older if they
    /// take long.
    ///
    /// # Errors
    /// See [`Self::migrate`].
    pub async fn counts(
        &self,
        expected: &[String],
        max_age: Duration,
    ) -> Result<Vec<QueueCounts>, ProviderError> {
        self.migrate().await?;
        let instance = self.instance();
        let queues = census::read(&instance.database, expected, max_age)
            .await
            .map_err(|failure| self.error(failure))?;
        instance.update_lags(&queues);
        Ok(queues)
    }

    /// Returns whether a queue has ever had a consumer, or a topic has a subscription. One member of a composite suffices.
    ///
    /// # Errors
    /// Fails if the database is unreachable, or has no queues yet.
    pub async fn has_receiver(&self, destination: &Destination) -> Result<bool, ProviderError> {
        let database = &self.instance().database;
        let members: Vec<_> = destination.members().map(|member| member.to_string()).collect();
        let statement =
            database.statement("SELECT bool_or(corriere.queue_has_receiver(name)) FROM unnest($1) AS name");
        let row = database.fetch_one(statement.bind(members).in_background()).await;
        row.and_then(|row| Ok(row.try_get(0)?)).map_err(|failure| self.error(failure))
    }

    pub(crate) fn error(&self, failure: Failure) -> ProviderError {
        failure.into_connect_error(self.url())
    }

    pub(crate) fn instance(&self) -> Arc<Instance> {
        let runtime = self.0.factory.runtime();
        let mut instance = self.0.instance.lock();
        instance.take_if(|instance| instance.database.runtime().id() != runtime.id());
        Arc::clone(instance.get_or_insert_with(|| Instance::shared(&self.0.settings, &self.0.login, runtime)))
    }
}

impl fmt::Debug for Queues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Queues").field(&self.0.settings).finish()
    }
}

/// The messages that an open transaction has deleted.
#[derive(Debug)]
#[must_use = "call `committed` after the commit"]
pub struct Settled(Vec<Arc<Claim>>);

impl Settled {
    /// Records that the transaction has committed, so that acknowledging the messages writes nothing.
    pub fn committed(self) {
        for claim in self.0 {
            claim.mark_deleted();
        }
    }
}
