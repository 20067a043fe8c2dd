//! Defines an *instance*: the state that is shared by all provider connections from one process to
//! one database.
//!
//! Because of this sharing, the load on the database does not grow with the number of provider
//! connections.

mod announcer;
mod listener;
mod renewer;
mod retries;
mod takeover;
mod upkeep;
mod watch;

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use corriere_core::provider::{ConnectOptions, ProviderError};
use corriere_core::{ConnectionId, Destination};
use corriere_provider_kit::Context;
use parking_lot::Mutex;
use sqlx::{Connection, Row};
use tokio::runtime::Handle;
use tokio::sync::{Mutex as AsyncMutex, Notify};
use tokio::time::timeout;

use self::announcer::Announcements;
pub(crate) use self::retries::Retries;
pub(crate) use self::watch::Watch;
use crate::client::Client;
use crate::database::{Database, within};
use crate::failure::Failure;
use crate::migrations::migrate;
use crate::record::millis;
use crate::settings::Settings;
use corriere_database::lease::{LeaseMonitor, Renewal};

static INSTANCES: Mutex<Vec<Weak<Instance>>> = Mutex::new(Vec::new());

pub(crate) struct Instance {
    pub(crate) database: Arc<Database>,
    /// A random number that identifies this instance. It is never 0.
    process: i64,
    /// Whether the schema has been checked since the last outage.
    is_migrated: AtomicBool,
    migrating: AsyncMutex<()>,
    clients: Mutex<Clients>,
    watches: Mutex<Vec<Weak<Watch>>>,
    /// The highest message id that is known to be final. No open transaction can still commit a
    /// message with this id or a lower id.
    final_id: AtomicI64,
    announcements: Mutex<Announcements>,
    poll_requested: Notify,
    /// Whether a probe has shown that `LISTEN` does not work.
    misses_notifications: AtomicBool,
    /// The renewals of this instance's lease, and the leases of the other processes.
    lease_monitor: Mutex<LeaseMonitor<i64>>,
}

#[derive(Default)]
struct Clients {
    /// The registered clients. After a connection has ended, its client stays in this list until it
    /// has been ended in the database too.
    all: Vec<Arc<Client>>,
    has_upkeep: bool,
}

impl Instance {
    /// Returns the instance for a database and a login. Sockets and tasks end with their runtime,
    /// so each runtime has its own instance.
    pub(crate) fn shared(
        settings: &Arc<Settings>,
        login: &ConnectOptions,
        runtime: Handle,
    ) -> Arc<Self> {
        let mut instances = INSTANCES.lock();
        instances.retain(|instance| instance.strong_count() > 0);
        let mut known = instances.iter().filter_map(Weak::upgrade);
        if let Some(instance) = known.find(|it| {
            it.database.runtime().id() == runtime.id() && it.database.is_for(settings, login)
        }) {
            return instance;
        }

        let instance = Arc::new(Self {
            database: Database::new(Arc::clone(settings), login.clone(), runtime),
            process: RandomState::new()
                .hash_one(ConnectionId::unique())
                .cast_signed()
                | 1,
            is_migrated: AtomicBool::new(false),
            migrating: AsyncMutex::new(()),
            clients: Mutex::default(),
            watches: Mutex::default(),
            final_id: AtomicI64::new(0),
            announcements: Mutex::default(),
            poll_requested: Notify::new(),
            misses_notifications: AtomicBool::new(false),
            lease_monitor: Mutex::new(LeaseMonitor::new(settings.lease, Instant::now())),
        });
        instances.push(Arc::downgrade(&instance));
        instance
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.database.settings
    }

    fn last_renewal(&self) -> Renewal {
        self.lease_monitor.lock().own()
    }

    pub(crate) fn is_lease_in_doubt(&self) -> bool {
        self.last_renewal().is_in_doubt(Instant::now())
    }

    fn clients(&self) -> Vec<Arc<Client>> {
        self.clients.lock().all.clone()
    }

    pub(crate) fn final_id(&self) -> i64 {
        self.final_id.load(Ordering::Acquire)
    }

    pub(crate) async fn migrate(&self) -> Result<(), Failure> {
        let _turn = self.migrating.lock().await;
        if !self.is_migrated.load(Ordering::Relaxed) {
            let mut connection = within(self.settings().lease, self.database.connect()).await?;
            // This may wait for the migration of another process.
            within(
                10 * self.settings().lease,
                migrate(&mut connection, self.settings()),
            )
            .await?;
            // Close this connection instead of reusing it. If a connection pooler does not track
            // prepared statements, the errors appear only once a second connection is used.
            _ = timeout(self.settings().poll_interval(), connection.close()).await;
            self.is_migrated.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Registers a connection in the database, and renews the instance's lease from now on.
    pub(crate) async fn open_client(
        self: &Arc<Self>,
        context: Arc<Context>,
    ) -> Result<Arc<Client>, ProviderError> {
        let url = &self.settings().url;
        let client_id = context.options().client_id.clone();
        self.migrate()
            .await
            .map_err(|failure| failure.into_connect_error(url))?;

        let insert = async {
            match self.insert_client(client_id.as_deref()).await {
                // An idle connection may have been reset. A pooler's error is final, because the
                // next attempt could pass on a new session, and hide the missing setting.
                Err(failure) if failure.ends_session() && !failure.is_pooler_misconfigured() => {
                    self.insert_client(client_id.as_deref()).await
                }
                result => result,
            }
        };
        let inserted = within(self.settings().lease, Box::pin(insert))
            .await
            .map_err(|failure| {
                self.database.close_idle();
                self.is_migrated.store(false, Ordering::Relaxed);
                failure.into_connect_error(url)
            });

        let Some(id) = inserted? else {
            let holder = format!(
                "another connection, or one that died less than {:?} ago",
                self.settings().lease
            );
            return Err(ProviderError::ClientIdInUse {
                client_id: client_id.unwrap_or_default().to_string(),
                holder,
            });
        };

        let client = Arc::new(Client::new(id, context));
        let mut clients = self.clients.lock();
        clients.all.push(Arc::clone(&client));
        if !std::mem::replace(&mut clients.has_upkeep, true) {
            *self.lease_monitor.lock() = LeaseMonitor::new(self.settings().lease, Instant::now());
            self.final_id.store(0, Ordering::Release);
            self.database.runtime().spawn(Arc::clone(self).keep_up());
        }
        Ok(client)
    }

    /// Returns `None` if the client id is in use.
    async fn insert_client(
        self: &Arc<Self>,
        client_id: Option<&str>,
    ) -> Result<Option<i64>, Failure> {
        // Return the messages of lost connections first. Otherwise the new connection would receive
        // later messages before those of the connection that it replaces.
        self.end_abandoned_clients().await?;

        let insert = || {
            let statement = self
                .database
                .statement("SELECT corriere.queue_open_client($1, $2, $3)");
            statement
                .bind(self.process)
                .bind(client_id)
                .bind(millis(self.settings().lease))
        };
        let id: Option<i64> = self.database.fetch_one(insert()).await?.try_get(0)?;
        if id.is_some() {
            return Ok(id);
        }

        self.free_client_id(client_id).await?;
        Ok(self.database.fetch_one(insert()).await?.try_get(0)?)
    }

    /// Returns the client of a connection that has not ended.
    pub(crate) fn client_of(&self, connection: &ConnectionId) -> Option<Arc<Client>> {
        self.clients()
            .into_iter()
            .find(|it| it.context.options().connection == *connection && !it.context.has_ended())
    }

    /// Forgets what the instance has learnt about the server, because another server may be
    /// answering now.
    fn on_reconnected(&self) {
        self.database.mark_stale();
        self.is_migrated.store(false, Ordering::Relaxed);
        self.final_id.store(0, Ordering::Release);
        for watch in self.watches() {
            watch.request_recovery();
        }
    }

    /// Wakes the receiver of `watch` whenever it may have work, until the watch is dropped.
    pub(crate) fn add_watch(&self, watch: &Arc<Watch>) {
        let mut watches = self.watches.lock();
        watches.retain(|watch| watch.strong_count() > 0);
        watches.push(Arc::downgrade(watch));
    }

    fn watches(&self) -> Vec<Arc<Watch>> {
        self.watches
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect()
    }

    /// Wakes this process's receivers of the messages that were sent to `destination`.
    fn wake(&self, destination: &Destination) {
        for watch in self.watches.lock().iter().filter_map(Weak::upgrade) {
            if watch.destination.includes(destination) {
                watch.wake();
            }
        }
    }
}
