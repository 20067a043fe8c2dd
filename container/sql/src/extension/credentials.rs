//! Passes a rotated PostgreSQL login on to all connections of a data source, and to the queues in
//! its database.
//!
//! A `sqlx` pool does not ask for a password before it connects, and does not announce changes to
//! its options. This module therefore polls the source of the credentials.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use corriere_core::ConnectionFactory;
use corriere_core::internal::ConnectionFactoryInternals;
use corriere_core::provider::ConnectOptions;
use corriere_database::{DataSource, Dialect, Rotation};
use corriere_postgres::Queues;
use sqlx::PgPool;
use sqlx::postgres::PgConnectOptions;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::own_pool::{OwnPool, url};

const POOL_INTERVAL: Duration = Duration::from_millis(250);
const PASSWORD_SOURCE_INTERVAL: Duration = Duration::from_secs(5);

type BoxError = Box<dyn Error + Send + Sync>;

/// Keeps the credentials of `source` up to date until the returned task is dropped.
///
/// If the application has provided its own pool, the credentials come from that pool. Otherwise,
/// they come from the password file or password source of the queues in the same database.
pub(super) async fn follow(
    source: &DataSource,
    own_pool: Option<&OwnPool>,
    factory: &ConnectionFactory,
) -> Result<Option<AbortOnDropHandle<()>>, BoxError> {
    if source.dialect() != Dialect::Postgres {
        return Ok(None);
    }

    let database = source.driver_url().parse()?;
    let login = factory.connect_options();
    let queues = Queues::of(factory).filter(|queues| queues.is_in(&database));

    let task = if let Some(own) = own_pool {
        tokio::spawn(follow_pool(
            own.pool.clone(),
            source.begin_rotation(),
            queues,
        ))
    } else if queues.is_some() && login.password_source.is_some() {
        let rotation = source.begin_rotation();
        copy_password(&login, &rotation).await?;
        tokio::spawn(follow_password(login, rotation))
    } else {
        return Ok(None);
    };

    Ok(Some(AbortOnDropHandle::new(task)))
}

async fn follow_pool(pool: PgPool, rotation: Arc<Rotation>, queues: Option<Queues>) {
    let mut known = None;
    loop {
        let options = pool.connect_options();
        if known.is_none_or(|known| !Arc::ptr_eq(&known, &options))
            && let Err(error) = copy_options(&options, &rotation, queues.as_ref())
        {
            tracing::warn!(%error, "cannot use the new connect options of the application's pool");
        }
        known = Some(options);
        sleep(POOL_INTERVAL).await;
    }
}

fn copy_options(
    options: &PgConnectOptions,
    rotation: &Rotation,
    queues: Option<&Queues>,
) -> Result<(), BoxError> {
    // A data source raises the TLS mode if the options name a CA.
    let source = DataSource::from_url(&url(options))?;
    rotation.set_url(source.driver_url())?;
    if let Some(queues) = queues {
        let mode = source
            .driver_url()
            .parse::<PgConnectOptions>()?
            .get_ssl_mode();
        queues.log_in_like(&options.clone().ssl_mode(mode));
    }
    Ok(())
}

async fn follow_password(login: ConnectOptions, rotation: Arc<Rotation>) {
    loop {
        sleep(PASSWORD_SOURCE_INTERVAL).await;
        if let Err(error) = copy_password(&login, &rotation).await {
            tracing::warn!(%error, "cannot refresh the data source's password; keeping the previous one");
        }
    }
}

async fn copy_password(login: &ConnectOptions, rotation: &Rotation) -> Result<(), BoxError> {
    if let Some(password) = login.current_password().await? {
        rotation.set_password(&password.0)?;
    }
    Ok(())
}
