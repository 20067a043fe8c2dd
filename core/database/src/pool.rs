//! The pool of the few connections that Corriere opens for itself.
//!
//! The `sqlx` pool costs a round trip for each use. It also hands out its connections in turn, so
//! regular polling keeps all of them open. This pool instead reuses the most recently used
//! connection, and closes the other connections when they are idle.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sqlx::Connection;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::{sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::activity::ServerActivity;

/// How long an unused connection stays open, unless it is the last one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for pinging or closing a connection, neither of which waits for a lock.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a caller waits for a busy connection after it has failed to open a new connection.
///
/// Waiting can help, because the server may merely have reached its connection limit.
const FULL_SERVER_WAIT: Duration = Duration::from_secs(2);
const IN_USE: &str = "only the end of its use takes the connection";

/// A pool of connections of the type `C`.
///
/// A connection that is not [released](PooledConnection::release) is closed, so every use is cancel
/// safe.
pub struct ConnectionPool<C> {
    /// The runtime that drives the connections, regardless of which runtime a caller is on.
    runtime: Handle,
    /// The idle time after which a connection is pinged before use, because a firewall or the
    /// server may have closed it.
    max_untested_idle: Duration,
    size: usize,
    activity: Arc<ServerActivity>,
    permits: Semaphore,
    state: Arc<Mutex<State<C>>>,
    returned: Arc<Notify>,
}

struct State<C> {
    /// The unused connections. The most recent one is last.
    idle: Vec<Idle<C>>,
    /// The number of connections that are in use, or being opened or tested.
    busy: usize,
    /// The number of connections that were dropped while in use, and whose statements may still be
    /// running.
    abandoned: usize,
    /// Whether the task that closes idle connections is running.
    is_trimming: bool,
}

struct Idle<C> {
    connection: C,
    opened_at: Instant,
    used_at: Instant,
}

impl<C: Connection + 'static> ConnectionPool<C> {
    /// Creates an empty pool of at most `size` connections.
    #[must_use]
    pub fn new(
        size: usize,
        max_untested_idle: Duration,
        activity: Arc<ServerActivity>,
        runtime: Handle,
    ) -> Self {
        let state = Arc::new(Mutex::new(State {
            idle: Vec::new(),
            busy: 0,
            abandoned: 0,
            is_trimming: false,
        }));
        Self {
            runtime,
            max_untested_idle,
            size,
            activity,
            permits: Semaphore::new(size),
            state,
            returned: Arc::default(),
        }
    }

    /// Returns the runtime that drives the connections.
    #[must_use]
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Waits until the pool has room for another caller. Callers are served in order.
    pub async fn reserve(&self) -> Reservation<'_, C> {
        let permit = self
            .permits
            .acquire()
            .await
            .expect("the semaphore is never closed");
        Reservation {
            pool: self,
            _permit: permit,
            is_busy: false,
        }
    }

    /// Returns whether no connection is in use.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.state.lock().busy == 0
    }

    /// Drops the unused connections. After an outage they are broken, or connected to a server that
    /// is no longer the primary.
    pub fn drop_idle(&self) {
        self.state.lock().idle.clear();
    }

    /// Closes the unused connections in an orderly way.
    pub async fn close_idle(&self) {
        let idle = std::mem::take(&mut self.state.lock().idle);
        close(idle).await;
    }

    /// Closes `connection` once its statement has ended. Until then, the connection still counts
    /// towards the size of the pool.
    fn abandon(&self, mut connection: C, opened_at: Instant) {
        if !self.activity.has_server() {
            return;
        }

        self.state.lock().abandoned += 1;

        let activity = Arc::clone(&self.activity);
        let state = Arc::clone(&self.state);
        let returned = Arc::clone(&self.returned);

        self.runtime.spawn(async move {
            _ = activity.wait_for(opened_at, connection.ping()).await;
            drop(connection);
            state.lock().abandoned -= 1;
            returned.notify_waiters();
        });
    }
}

impl<C> Drop for ConnectionPool<C> {
    fn drop(&mut self) {
        self.activity.give_up_connections(Instant::now());
    }
}

/// The right to use one connection.
pub struct Reservation<'a, C> {
    pool: &'a ConnectionPool<C>,
    _permit: SemaphorePermit<'a>,
    /// Whether this reservation counts in [`State::busy`].
    is_busy: bool,
}

impl<'a, C: Connection + 'static> Reservation<'a, C> {
    /// Returns an idle connection, or opens a new connection with `connect`.
    ///
    /// If no connection is idle but a connection is in use, this method first waits up to
    /// `patience` for that connection. Background tasks that happen to run at the same time
    /// therefore do not open a second connection.
    ///
    /// # Errors
    /// Returns the error of `connect`.
    pub async fn connection<E: From<sqlx::Error> + Send + 'static>(
        mut self,
        patience: Duration,
        connect: impl Future<Output = Result<C, E>> + Send + 'static,
    ) -> Result<PooledConnection<'a, C>, E> {
        let mut silent_since = None;
        if let Some(Idle {
            mut connection,
            opened_at,
            used_at,
        }) = self.take_idle(patience).await
        {
            let asked_at = Instant::now();
            let answer = if used_at.elapsed() < self.pool.max_untested_idle {
                Ok(Ok(()))
            } else {
                timeout(PING_TIMEOUT, connection.ping()).await
            };
            match answer {
                Ok(Ok(())) => {
                    return Ok(PooledConnection {
                        connection: Some(connection),
                        opened_at,
                        silent_since,
                        reservation: self,
                    });
                }
                Ok(Err(_)) => {}
                Err(_) => silent_since = Some(asked_at),
            }
            self.pool.drop_idle();
        }

        let connected = AbortOnDropHandle::new(self.pool.runtime.spawn(connect)).await;
        let (connection, opened_at) =
            match connected.map_err(|error| sqlx::Error::Io(error.into()))? {
                Ok(connection) => (connection, Instant::now()),
                Err(error) => {
                    self.leave();
                    let idle = self.take_idle(FULL_SERVER_WAIT).await.ok_or(error)?;
                    (idle.connection, idle.opened_at)
                }
            };

        Ok(PooledConnection {
            connection: Some(connection),
            opened_at,
            silent_since,
            reservation: self,
        })
    }

    /// Takes the most recently used idle connection.
    ///
    /// If no connection is idle but another connection is busy, this method waits up to `patience`
    /// for that connection. If abandoned connections leave no room for a new connection, the wait
    /// has no time limit.
    async fn take_idle(&mut self, patience: Duration) -> Option<Idle<C>> {
        let deadline = Instant::now() + patience;
        loop {
            let returned = self.pool.returned.notified();
            let is_late = Instant::now() >= deadline;
            {
                let mut state = self.pool.state.lock();
                let has_room = state.busy + state.abandoned < self.pool.size;
                if !state.idle.is_empty() || (has_room && (state.busy == 0 || is_late)) {
                    state.busy += 1;
                    self.is_busy = true;
                    return state.idle.pop();
                }
            }

            if is_late {
                returned.await;
            } else {
                _ = timeout_at(deadline.into(), returned).await;
            }
        }
    }
}

impl<C> Reservation<'_, C> {
    fn leave(&mut self) {
        if std::mem::take(&mut self.is_busy) {
            self.pool.state.lock().busy -= 1;
            self.pool.returned.notify_waiters();
        }
    }
}

impl<C> Drop for Reservation<'_, C> {
    fn drop(&mut self) {
        self.leave();
    }
}

/// A connection that is in use.
///
/// If it is dropped, the connection is closed once its statement has finished. Closing also ends
/// the connection's transaction.
pub struct PooledConnection<'a, C: Connection + 'static> {
    /// The connection, until it is released or dropped.
    connection: Option<C>,
    opened_at: Instant,
    silent_since: Option<Instant>,
    reservation: Reservation<'a, C>,
}

impl<C: Connection + 'static> PooledConnection<'_, C> {
    /// Returns when the connection was opened.
    #[must_use]
    pub fn opened_at(&self) -> Instant {
        self.opened_at
    }

    /// Returns the time of the unanswered ping, if this connection was just opened to replace a
    /// connection that did not answer a ping.
    #[must_use]
    pub fn replaces_silent(&self) -> Option<Instant> {
        self.silent_since
    }

    /// Returns the connection to the pool. The connection must have no statement or transaction in
    /// progress.
    pub fn release(mut self) {
        let connection = self.connection.take().expect(IN_USE);
        let pool = self.reservation.pool;
        let mut state = pool.state.lock();
        state.idle.push(Idle {
            connection,
            opened_at: self.opened_at,
            used_at: Instant::now(),
        });
        let must_trim = state.idle.len() > 1 && !std::mem::replace(&mut state.is_trimming, true);
        drop(state);

        if must_trim {
            pool.runtime
                .spawn(keep_trimming(Arc::downgrade(&pool.state)));
        }
    }
}

/// Closes the connections that stay idle, until only the most recently used connection is left.
async fn keep_trimming<C: Connection>(state: Weak<Mutex<State<C>>>) {
    let mut is_trimming = true;
    while is_trimming {
        sleep(IDLE_TIMEOUT / 5).await;
        let Some(state) = state.upgrade() else { return };

        let surplus: Vec<_> = {
            let mut state = state.lock();
            let unused = state
                .idle
                .iter()
                .filter(|idle| idle.used_at.elapsed() >= IDLE_TIMEOUT)
                .count();
            let closable = state.idle.len().saturating_sub(1);
            is_trimming = unused < closable;
            state.is_trimming = is_trimming;
            state.idle.drain(..unused.min(closable)).collect()
        };

        close(surplus).await;
    }
}

async fn close<C: Connection>(connections: Vec<Idle<C>>) {
    for idle in connections {
        _ = timeout(PING_TIMEOUT, idle.connection.close()).await;
    }
}

impl<C: Connection + 'static> Drop for PooledConnection<'_, C> {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.reservation.pool.abandon(connection, self.opened_at);
        }
    }
}

impl<C: Connection + 'static> Deref for PooledConnection<'_, C> {
    type Target = C;

    fn deref(&self) -> &C {
        self.connection.as_ref().expect(IN_USE)
    }
}

impl<C: Connection + 'static> DerefMut for PooledConnection<'_, C> {
    fn deref_mut(&mut self) -> &mut C {
        self.connection.as_mut().expect(IN_USE)
    }
}

impl<C> fmt::Debug for ConnectionPool<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionPool").finish_non_exhaustive()
    }
}

impl<C> fmt::Debug for Reservation<'_, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation").finish_non_exhaustive()
    }
}

impl<C: Connection + 'static> fmt::Debug for PooledConnection<'_, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PooledConnection")
            .field("opened_at", &self.opened_at)
            .finish_non_exhaustive()
    }
}
