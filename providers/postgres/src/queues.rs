//! Sends messages in the application's own transaction.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::{ConnectOptions, Provider, ProviderError};
use corriere_core::{ConnectionFactory, Delivery, Destination, Message};
use parking_lot::Mutex;
use sqlx::postgres::PgConnectOptions;
use sqlx::{Any, AnyConnection, PgConnection, Postgres, Row};
use thiserror::Error;

use crate::census::{self, QueueCounts};
use crate::claimed::Claimed;
use crate::failure::{Failure, rejected};
use crate::instance::Instance;
use crate::record::{Outgoing, Placement, report};
use crate::settings::{SCHEMES, Settings};

const SEND: &str = "SELECT corriere.queue_send($1, $2, $3, $4, $5, $6, $7, $8, $9), pg_current_xact_id()::text::bigint, \
                    CASE WHEN $10 THEN corriere.queue_try_notify($1) ELSE false END";

/// The time between attempts at startup while the database is unreachable, has no free connection
/// or is read-only.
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

/// Runs a query for one row on either kind of connection. The generic driver binds only scalars,
/// and no typed null.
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
    /// The instance, which is set on first use because there may be no runtime before then.
    instance: Mutex<Option<Arc<Instance>>>,
}

impl Queues {
    /// Returns the queues of `factory`, or `None` if it has another provider or an invalid URL.
    /// Does not connect.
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
            == (
                database.get_host(),
                database.get_port(),
                database.get_socket(),
            )
            && (own.get_database(), user) == (database.get_database(), database.get_username())
    }

    /// Makes the queues open their future connections with `options`, for as long as this value
    /// exists.
    ///
    /// The options must lead to the same database. If the connection factory has a password source,
    /// that source still takes precedence. This method must be called inside a Tokio runtime.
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
    /// Fails if the database is unreachable or read-only, or if the tables are newer than this
    /// program. Also fails if the tables are missing and the user may not create them.
    pub async fn migrate(&self) -> Result<(), ProviderError> {
        self.instance()
            .migrate()
            .await
            .map_err(|failure| self.error(failure))
    }

    /// Like [`Self::migrate`], but waits while the database is unreachable, has no free connection
    /// or is read-only.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::migrate`], except for the cases in which this method
    /// waits.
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

    /// Inserts `message` in the transaction of `connection`, with one statement.
    ///
    /// The message's headers must already be set. Its consumers are woken soon after the commit.
    ///
    /// # Errors
    /// Fails if the provider does not accept the message, or the statement fails.
    pub async fn send(
        &self,
        mut connection: Connection<'_>,
        message: &Message,
    ) -> Result<(), QueueError> {
        let to = message
            .headers()
            .destination
            .as_ref()
            .ok_or_else(|| rejected("the message has no destination"))?;
        self.0.provider.check_send(message)?;

        let Outgoing {
            stored,
            placement,
            job_id,
            ..
        } = Outgoing::encode(to, message)?;
        let Placement {
            priority,
            group_key,
            replace_key,
            duplicate_id,
            delay_ms,
        } = placement;

        let instance = self.instance();
        let should_notify = instance.should_notify();
        let sql = self.0.settings.sql(SEND);
        let (outcome, transaction, notifies) = fetch_one!(
            &mut connection,
            (String, i64, bool),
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
                should_notify
            ]
        )?;

        if should_notify && !notifies {
            instance.on_contention();
        }
        if !notifies {
            instance.announce_after(to, transaction);
        }

        // Ignore a deleted temporary destination. A transaction must not fail just because nobody
        // waits for its reply any more.
        _ = report(to, &outcome);
        Ok(())
    }

    /// Wakes the consumers of `destination` a few times, for a send whose commit cannot be
    /// observed. Needs no runtime.
    pub fn announce_unobserved(&self, destination: &Destination) {
        if let Some(instance) = &*self.0.instance.lock() {
            instance.announce_unobserved(destination);
        }
    }

    /// Returns the claims on the messages of one handler call, or `None` if their lease has ended.
    #[must_use]
    pub fn claimed(&self, deliveries: &[Delivery]) -> Option<Claimed> {
        let client = self
            .instance()
            .client_of(deliveries.first()?.session().connection().id())?;
        Some(Claimed::new(
            Arc::clone(&self.0.settings),
            client,
            deliveries,
        ))
    }

    /// Returns the database's URL, without its login and options.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.0.settings.url
    }

    /// Returns the message counts of the queues that are in use, and of the `expected` queues.
    ///
    /// The counts are cached, and can be up to `max_age` old. They can be older if counting takes a
    /// long time.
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

    /// Returns whether a queue has ever had a consumer, or whether a topic has a subscription.
    ///
    /// For a composite destination, the result is `true` if this holds for any member.
    ///
    /// # Errors
    /// Fails if the database is unreachable, or has no queues yet.
    pub async fn has_receiver(&self, destination: &Destination) -> Result<bool, ProviderError> {
        let database = &self.instance().database;
        let members: Vec<_> = destination
            .members()
            .map(|member| member.to_string())
            .collect();
        let statement = database
            .statement("SELECT bool_or(corriere.queue_has_receiver(name)) FROM unnest($1) AS name");
        let row = database
            .fetch_one(statement.bind(members).in_background())
            .await;
        row.and_then(|row| Ok(row.try_get(0)?))
            .map_err(|failure| self.error(failure))
    }

    pub(crate) fn error(&self, failure: Failure) -> ProviderError {
        failure.into_connect_error(self.url())
    }

    pub(crate) fn instance(&self) -> Arc<Instance> {
        let runtime = self.0.factory.runtime();
        let mut instance = self.0.instance.lock();
        instance.take_if(|instance| instance.database.runtime().id() != runtime.id());
        Arc::clone(
            instance
                .get_or_insert_with(|| Instance::shared(&self.0.settings, &self.0.login, runtime)),
        )
    }
}

impl fmt::Debug for Queues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Queues").field(&self.0.settings).finish()
    }
}
