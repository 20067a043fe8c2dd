//! Shows through the broker that an instance is alive although it cannot publish its summary.
//!
//! RabbitMQ and Artemis hide the messages that a consumer has, and the data source cannot tell such
//! an instance from a dead one. The instance therefore holds a client id, which these brokers give
//! to only one connection, and free when that connection ends.

use std::collections::HashMap;
use std::mem::replace;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use corriere_core::provider::ProviderError;
use corriere_core::{Connection, ConnectionFactory, JmsError};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::instances::Member;
use super::messages::CatalogProvider;
use crate::internal::ListenerContainerInternals;

/// All instances and releases use this id, so that one attempt finds any of them.
const CLIENT_ID: &str = "corriere-without-database";
/// How long an instance is silent before it takes the id. This must be shorter than the hour for
/// which its last summary remains. It is long, because a broker logs each refused attempt.
pub(super) const SILENCE: Duration = Duration::from_mins(30);
/// How often a silent instance tries to take the id.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Holds the id on each listener's broker while the summary is older than `silence`.
pub(super) async fn show(member: Arc<Member>, silence: Duration) {
    loop {
        sleep(INTERVAL).await;
        if member.silent_for() >= silence {
            tracing::warn!(
                client_id = CLIENT_ID,
                "this instance is still without its database; it takes a client id on its brokers, \
                 so that no service there calls a tracked message missing"
            );
            hold(&member, silence).await;
        }
    }
}

async fn hold(member: &Member, silence: Duration) {
    let mut connections = HashMap::<String, Connection>::new();
    // The attempts overlap, because an earlier one may wait in the backoff of a `failover:` URL
    // while the listeners have already reconnected.
    let mut attempts = JoinSet::new();
    let mut has_warned = false;
    while member.silent_for() >= silence {
        connections.retain(|_, it| it.is_open() && !it.is_interrupted());
        let listeners = member.listeners.all();
        let factories = listeners.iter().map(|it| &it.settings().factory);
        for (url, factory) in HashMap::<_, _>::from_iter(factories.map(|it| (it.url(), it))) {
            if !connections.contains_key(url) && !has_queues_in_postgres(factory) {
                attempts.spawn(connect(factory.clone()));
            }
        }

        sleep(INTERVAL).await;
        while let Some(Ok(attempt)) = attempts.try_join_next() {
            match attempt {
                // If another silent instance holds the id, that serves as well.
                Ok(held) => connections.extend(held.map(|it| (it.factory().url().to_owned(), it))),
                Err(error) if !replace(&mut has_warned, true) => tracing::warn!(
                    error = format!("{error:#}"),
                    "other instances may call this instance's tracked messages missing; trying again"
                ),
                Err(_) => {}
            }
        }
    }
}

/// Fails if another connection holds the id. That is a silent instance or, briefly, another search.
pub(super) async fn check_nobody_is_silent(factory: &ConnectionFactory) -> Result<()> {
    if has_queues_in_postgres(factory) {
        return Ok(());
    }
    let connection = connect(factory.clone()).await?.with_context(|| {
        format!("the client id `{CLIENT_ID}` is in use, so some instance lacks its database")
    })?;
    Ok(connection.close().await?)
}

/// Such queues hide no message.
pub(super) fn has_queues_in_postgres(factory: &ConnectionFactory) -> bool {
    CatalogProvider::catalog_of(factory).is_some()
}

/// Returns `None` if another connection has the id.
async fn connect(factory: ConnectionFactory) -> Result<Option<Connection>> {
    let factory = factory.with_client_id(CLIENT_ID);
    let failure = || format!("cannot take the client id `{CLIENT_ID}`");
    let connected = timeout(CONNECT_TIMEOUT, factory.create_connection()).await;
    match connected.with_context(failure)? {
        Err(JmsError::Provider(ProviderError::ClientIdInUse { .. })) => Ok(None),
        connection => connection.map(Some).with_context(failure),
    }
}
