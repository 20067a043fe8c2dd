//! Shows through the broker that an instance is alive although it cannot publish its summary.
//!
//! RabbitMQ and Artemis hide the messages that a consumer has, and the data source cannot tell such
//! an instance from a dead one. The instance therefore holds a client id, which these brokers give
//! to only one connection, and free when that connection ends.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use corriere_core::provider::ProviderError;
use corriere_core::{Connection, ConnectionFactory, JmsError};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::instances::Member;
use super::messages::CatalogProvider;
use crate::internal::ListenerContainerInternals;

/// All instances and releases use this id, so that one attempt finds any of them.
const CLIENT_ID: &str = "corriere-without-database";
/// How long an instance is silent before it takes the id. For an hour, its last summary shows it.
pub(super) const SILENCE: Duration = Duration::from_mins(30);
/// How soon another silent instance takes the id that one has given up.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Holds the id on each listener's broker while the summary is older than `silence`.
pub(super) async fn show(member: Arc<Member>, silence: Duration) {
    let mut connections = HashMap::<String, Connection>::new();
    loop {
        sleep(INTERVAL).await;
        if member.silent_for() < silence {
            connections.clear();
            continue;
        }

        connections.retain(|_, it| it.is_open() && !it.is_interrupted());
        let listeners = member.listeners.all();
        let factories = listeners.iter().map(|it| &it.settings().factory);
        let factories = factories.filter(|it| !is_database(it));
        let mut factories = HashMap::<_, _>::from_iter(factories.map(|it| (it.url(), it)));
        factories.retain(|url, _| !connections.contains_key(*url));
        // Another silent instance may hold the id, which serves as well.
        let attempts = factories
            .into_iter()
            .map(async |(url, factory)| Some((url.to_owned(), connect(factory).await.ok()??)));
        connections.extend(join_all(attempts).await.into_iter().flatten());
    }
}

/// Returns whether a silent instance is connected to the broker of `factory`.
pub(super) async fn is_shown(factory: &ConnectionFactory) -> Result<bool> {
    if is_database(factory) {
        return Ok(false);
    }
    let connection = connect(factory).await;
    match connection.with_context(|| format!("cannot try the client id `{CLIENT_ID}`"))? {
        Some(connection) => connection.close().await?,
        None => return Ok(true),
    }
    Ok(false)
}

/// Queues in PostgreSQL hide no message.
fn is_database(factory: &ConnectionFactory) -> bool {
    CatalogProvider::catalog_of(factory).is_some()
}

/// Returns `None` if another connection has the id.
async fn connect(factory: &ConnectionFactory) -> Result<Option<Connection>> {
    let factory = factory.clone().with_client_id(CLIENT_ID);
    let connected = timeout(CONNECT_TIMEOUT, factory.create_connection()).await;
    match connected.context("the broker does not answer")? {
        Err(JmsError::Provider(ProviderError::ClientIdInUse { .. })) => Ok(None),
        connection => Ok(Some(connection?)),
    }
}
